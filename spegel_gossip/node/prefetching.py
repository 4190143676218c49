"""Sets up the prefetch with a pull secret."""

from spegel_gossip.diagnostics.pull_errors import DiagnosingPuller
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.replication.prefetch.private import PrivateImages
from spegel_gossip.stores.containerd.copies.prefetched import PrefetchedImages


def make_private_images(parts: Parts, tasks: Supervisor) -> PrivateImages | None:
    """Return None on a node that serves an image layout."""
    if (copier := parts.copier) is None or parts.pull_space is None:
        return None
    copies = PrefetchedImages(copier, parts.pull_space, state_dir=parts.config.state_dir)
    tasks.subscribe("prefetched-images", copies.on_content)
    private = PrivateImages(
        puller=DiagnosingPuller(
            copier.keeper.store.puller, parts.upstreams.send_probe, parts.upstreams.probes.logins
        ),
        copies=copies,
        platform=copier.platform,
        wall_clock=copier.wall_clock,
        is_paused=copier.is_paused,
    )
    tasks.start_soon("prefetched-images", copies.run, private.describe)
    return private
