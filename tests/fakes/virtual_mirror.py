"""Simulates the mirrors of a `virtual_swarm`: their peer connections and request handling."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from fakes.virtual_node import REGISTRY, Fetch, VirtualNode
from spegel_gossip.interfaces.content import PartialStatus
from spegel_gossip.routing.swarm.request import NextAction, SwarmRequest
from spegel_gossip.routing.swarm.uplink import Upload
from spegel_gossip.transfer.config import TransferConfig
from spegel_gossip.transfer.holder import Reason, TailRequest, fault_of, is_ahead

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

LATENCY: Final = 0.0005
"""Seconds one way, between nodes."""

CONFIG: Final = TransferConfig()


class VirtualMirror:
    """Serves the blob requests of every node's simulated containerd."""

    def __init__(self, swarm: VirtualSwarm) -> None:
        self._swarm = swarm

    # -- source requests ----------------------------------------------------------------------

    def request_source(self, node: VirtualNode, fetch: Fetch) -> None:
        """Request a source from the blob's ring owners."""
        self.disconnect(node, fetch)
        fetch.turn += 1
        fetch.request.offset = fetch.offset
        node.swarm.request_source(fetch.request, self._swarm.now, self._swarm.unix_ms)
        self._swarm.flush(node)

    def run_next_action(self, node: VirtualNode, request: SwarmRequest) -> None:
        """Carry out a request's next action."""
        swarm = self._swarm
        fetch = node.fetches[swarm.number_of[request.digest]]
        if fetch.request is not request or not fetch.is_open:
            return
        match request.next_action:
            case NextAction.READ:
                self._read_from(node, fetch)
                return
            case NextAction.YIELD_SLOT:
                swarm.containerd.schedule_yield(node, fetch)
                return
            case NextAction.FETCH:
                swarm.leased(node, fetch)
                if request.has_bytes:
                    swarm.containerd.reopen(node, fetch)
                    return
            case NextAction.FETCH_UNLEASED:
                swarm.count_unleased_404(node, fetch)
            case _:
                swarm.uncounted_404s += 1
        swarm.containerd.fall_back_to_registry(node, fetch)

    def abort_request(self, node: VirtualNode, fetch: Fetch) -> None:
        """Disconnect a request from its source, and stop waiting for a new source."""
        self.disconnect(node, fetch)
        node.swarm.cancel(fetch.request)
        node.downloads.request_aborted(fetch.request.digest)
        self._swarm.flush(node)
        self.end_abandoned_uploads(node)

    # -- reading ------------------------------------------------------------------------------

    def disconnect(self, node: VirtualNode, fetch: Fetch) -> None:
        """Disconnect a download from its source."""
        parent = self._swarm.nodes.get(fetch.source)
        if parent is not None:
            parent.readers.get(fetch.blob, {}).pop(node.name, None)
            if fetch.upload is not None:
                parent.swarm.steering.uplink.closed(fetch.upload, delivered=fetch.upload.poll()[0])
        node.swarm.steering.detached(fetch.request)
        fetch.source, fetch.upload, fetch.buffered = "", None, 0

    def _read_from(self, node: VirtualNode, fetch: Fetch) -> None:
        swarm, source = self._swarm, fetch.request.source
        assert source is not None
        node.swarm.steering.attached(fetch.request, source, swarm.now)
        fetch.source, fetch.stamp, fetch.grown_at, fetch.turn = (
            source.name,
            source.stamp,
            swarm.now,
            fetch.turn + 1,
        )
        fetch.checked_at, fetch.checked_bytes = swarm.now, fetch.offset
        swarm.after(LATENCY, partial(self._open, node, fetch, fetch.turn))
        fetch.request.interrupt = partial(swarm.after, 0.0, partial(self._move, node, fetch, fetch.turn))

    def _move(self, node: VirtualNode, fetch: Fetch, turn: int) -> None:
        if fetch.turn == turn:
            self._swarm.moves += 1
            fetch.offset, fetch.buffered = fetch.delivered, 0
            self.request_source(node, fetch)

    def _open(self, node: VirtualNode, fetch: Fetch, turn: int) -> None:
        """Connect to the source, which refuses if it is not ahead of the reader or is at its limit."""
        swarm = self._swarm
        parent = swarm.nodes.get(fetch.source)
        if fetch.turn != turn or parent is None or not node.is_alive or swarm.is_cut(node.name, parent.name):
            return
        held = parent.fetches.get(fetch.blob)
        if held is None or not (parent.can_serve_partial or held.is_done):
            self._abandon_source(node, fetch, Reason.MISS)
            return
        if not held.is_done:
            status = PartialStatus(held.offset, swarm.sizes[fetch.blob])
            if not is_ahead(status, held.stamp, TailRequest(fetch.offset, fetch.stamp)):
                self._abandon_source(node, fetch, Reason.STALLED)
                return
            if parent.partial_uploads >= swarm.max_partial_uploads and parent.readers.get(fetch.blob):
                swarm.busy += 1
                self._abandon_source(node, fetch, Reason.BUSY)
                return
            parent.readers.setdefault(fetch.blob, {})[node.name] = None
        start = fetch.offset
        fetch.upload = Upload(node.name, lambda: (fetch.delivered - start, held.offset - start))
        parent.swarm.steering.uplink.opened(fetch.upload, swarm.now)
        swarm.flush(parent)
        self.tail(node, fetch, turn)

    def _abandon_source(self, node: VirtualNode, fetch: Fetch, reason: Reason) -> None:
        """Abandon a source for the given reason, and request another."""
        fetch.request.source_failed(fetch.source, fault_of(reason, is_growing=True))
        self.request_source(node, fetch)

    def tail(self, node: VirtualNode, fetch: Fetch, turn: int) -> None:
        """Read the next bytes from the source, or wait until it has more."""
        swarm = self._swarm
        parent = swarm.nodes.get(fetch.source)
        if fetch.turn != turn or parent is None or not node.is_alive:
            return
        if swarm.is_cut(node.name, parent.name):
            return
        held = parent.fetches.get(fetch.blob)
        if held is not None and held.offset > fetch.offset:
            swarm.step(node, fetch, turn, parent, available=held.offset)
        else:
            parent.tails.setdefault(fetch.blob, []).append(partial(self.tail, node, fetch, turn))

    def end_abandoned_uploads(self, parent: VirtualNode) -> None:
        """Disconnect the readers that wait for more bytes of a node's abandoned downloads."""
        for blob, readers in list(parent.readers.items()):
            gone = parent.fetches[blob]
            if (
                readers
                and not gone.is_done
                and parent.downloads.is_abandoned(gone.request.digest, gone.offset)
            ):
                self.copy_ended(parent, gone)

    def copy_ended(self, parent: VirtualNode, gone: Fetch) -> None:
        """Disconnect the readers of a partial copy that was removed or abandoned."""
        for node in self._swarm.nodes.values():
            fetch = node.fetches.get(gone.blob)
            if fetch is not None and fetch.source == parent.name and fetch.is_open:
                self._abandon_source(node, fetch, Reason.EMPTY if fetch.has_no_bytes else Reason.ENDED)

    def abandon_stalled_sources(self, node: VirtualNode) -> None:
        """Abandon sources that sent nothing for too long, or fell far below the earlier rate."""
        swarm = self._swarm
        for fetch in list(node.fetches.values()):
            waited, moved = swarm.now - fetch.checked_at, fetch.delivered - fetch.checked_bytes
            fetch.checked_at, fetch.checked_bytes = swarm.now, fetch.delivered
            source = fetch.request.source
            if fetch.is_done or not fetch.is_open or fetch.source in {"", REGISTRY} or source is None:
                continue
            stall_timeout = source.stall_timeout or CONFIG.stall_timeout
            is_gone = swarm.is_cut(node.name, fetch.source)
            is_silent = (is_gone or fetch.in_transit_until <= swarm.now) and (
                max(fetch.grown_at, fetch.in_transit_until) + stall_timeout <= swarm.now
            )
            if is_silent or fetch.request.trickle_detector.update(
                moved, waited=waited, timeout=stall_timeout
            ):
                fetch.grown_at = swarm.now
                self._abandon_source(node, fetch, Reason.UNREACHABLE if is_gone else Reason.STALLED)
