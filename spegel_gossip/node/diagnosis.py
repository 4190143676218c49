"""Builds the observers of this node's pulls."""

from functools import partial

from spegel_gossip.admission.names import Origin
from spegel_gossip.diagnostics.cluster.early_pulls import EarlyPulls
from spegel_gossip.diagnostics.pull_log import PullLog
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.ledger import LedgerFeed
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of


def make_ledger_feed(parts: Parts) -> LedgerFeed:
    return LedgerFeed(
        ledger=parts.ledger,
        store=parts.store,
        is_pulled=partial(_is_pulled, parts),
        wall_clock=parts.machine.wall_clock,
    )


def make_pull_log(parts: Parts) -> PullLog:
    async def has_complete_copy(name: Reference, digest: Digest) -> bool:
        key = parts.repositories.key_of(repository_of(name), digest)
        return bool((await parts.lookup.poll_owners(key)).holders)

    return PullLog(ledger=parts.ledger, has_complete_copy=has_complete_copy)


def make_early_pulls(parts: Parts) -> EarlyPulls | None:
    """Return None if containerd is not running, because it then cannot have pulled before the mirror."""
    if (store := parts.containerd) is None:
        return None
    try:
        booted_at = parts.config.containerd.address.stat().st_mtime  # containerd binds a new socket each time
    except OSError:
        return None
    return EarlyPulls(
        ledger=parts.ledger,
        store=store,
        booted_at=booted_at,
        stored_at=lambda digest: store.link.call(lambda service: service.blob_created_at(digest)),
        is_pulled=partial(_is_pulled, parts),
        members=parts.gossip.details,
        wall_clock=parts.machine.wall_clock,
    )


async def _is_pulled(parts: Parts, image: ImageChanged) -> bool:
    registries = {url.host for url in parts.config.mirror_registries}
    if image.is_spare or (registries and image.name.registry not in registries):
        return False
    return await parts.catalog.origin_in_store(image) is Origin.PULLED
