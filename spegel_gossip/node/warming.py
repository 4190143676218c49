"""Sets up warm images. Every node reports its pulls; only those with a `--warm` setting store anything."""

from collections.abc import Iterator
from functools import partial

from spegel_gossip.interfaces.routing import RoutingError
from spegel_gossip.interfaces.spares import SpareStore
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.labels import NodeLabels
from spegel_gossip.node.signals import Signal
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.replication.warming.begun import BegunPulls
from spegel_gossip.replication.warming.latest import BEGUN_PATH, LATEST_PATH, ImageReport, LatestImages
from spegel_gossip.replication.warming.warmer import Warmer
from spegel_gossip.util.findings import Finding


class Warming:
    def __init__(self, parts: Parts, store: SpareStore, room: Room) -> None:
        config, heard = parts.config, Signal[[ImageReport]]()
        self._parts = parts
        self._latest = LatestImages(
            store=store,
            facts=parts.lookup.facts,
            platform=str(parts.catalog.platform),
            is_shared=config.content_filter.allows_image,
            wall_clock=parts.machine.wall_clock,
            rng=parts.machine.rng,
            peers=lambda: {one.name for one in parts.gossip.members() if one.is_live} - {config.node_name},
            holders=partial(_holders, parts),
            call=partial(_call, parts),
            on_heard=heard,
        )
        self._begun = BegunPulls(ledger=parts.ledger, store=store, latest=self._latest)
        self._warmer: Warmer | None = None
        self._labels: NodeLabels | None = None
        if config.warms_images:
            self._warmer = Warmer(
                store=store,
                room=room,
                latest=self._latest,
                is_paused=parts.declarations.is_paused,
                is_pulling=self._begun.is_running,
                is_wanted=config.warms,
                unmatched=config.unmatched_warm_patterns,
                labels=None if config.warm_on else {},
            )
            heard.connect(self._warmer.hear)

    def findings(self) -> Iterator[Finding]:
        if self._warmer is not None:
            yield from self._warmer.findings()
        if self._labels is not None:
            yield from self._labels.findings()

    def state(self, root: Digest) -> str:
        """Return how far an image has been warmed, or an empty string."""
        return "" if self._warmer is None else self._warmer.state(root)

    def why_not(self, name: Reference) -> str:
        """Return which setting excludes an image. Unknown labels are a finding of their own."""
        if self._warmer is None or self._warmer.labels is None:
            return ""
        repositories = {one.image.repository for one in self._warmer.store.images.values() if one.is_used}
        is_used = f"{name.registry}/{name.repository}" in repositories
        return self._parts.config.why_not_warmed(name, is_used, self._warmer.labels)

    def start(self, tasks: Supervisor) -> None:
        parts, latest = self._parts, self._latest
        parts.peer_server.route(LATEST_PATH, latest.serve)
        parts.peer_server.route(BEGUN_PATH, latest.serve_begun, method="POST")
        tasks.subscribe("pull-announcer", self._begun.on_content)
        tasks.start_soon("pull-announcer", self._begun.run)
        tasks.subscribe("warm-announcer", latest.on_content)
        tasks.start_soon("warm-announcer", latest.run_announcer)
        if (warmer := self._warmer) is not None:
            tasks.start_soon("warmer", warmer.run)
            tasks.subscribe("warmer", warmer.on_content)
            if parts.config.warm_on:
                self._labels = NodeLabels(parts.config.node_name, warmer.set_labels)
                tasks.start_soon("node-labels", self._labels.run)


async def _holders(parts: Parts, digest: Digest) -> list[str]:
    try:
        return [peer.name for peer in (await parts.lookup.lookup(digest)).holders]
    except RoutingError:
        return []


async def _call(parts: Parts, name: str, path: str, body: bytes | None) -> bytes | None:
    if (peer := parts.lookup.peer(name)) is None:
        return None
    try:
        response = await parts.peer_client.call(peer, "GET" if body is None else "POST", path, body=body)
    except WireError:
        return None
    return response.body if response.status == 200 else None
