"""Simulates containerd for a `virtual_swarm`: download slots, blob requests and ingests."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from fakes.virtual_node import REGISTRY, Fetch, VirtualNode
from spegel_gossip.routing.swarm.lease_request import RESEND_INTERVAL
from spegel_gossip.routing.swarm.request import SwarmRequest
from spegel_gossip.transfer.config import TransferConfig

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

PULL_RETRY_DELAY: Final = 10.0
"""Seconds before a failed pull is retried, as in the kubelet's first backoff."""

YIELD_TIME: Final = 0.005
"""Seconds that the mirror and containerd together spend on an empty response."""

CONFIG: Final = TransferConfig()


class VirtualContainerd:
    """Simulates every node's containerd, and how the node's mirror handles its requests."""

    def __init__(self, swarm: VirtualSwarm) -> None:
        self._swarm = swarm

    def begin(self, node: VirtualNode) -> None:
        """Start a pull: first the manifest, if there is one, then all other blobs at once."""
        if node.is_alive:
            swarm = self._swarm
            held = {number for number, one in node.fetches.items() if one.is_done}
            lacking = [number for number in swarm.blobs() if number not in held]
            node.swarm.pull_started({swarm.digests[number]: swarm.sizes[number] for number in lacking})
            for blob in swarm.in_request_order(swarm.blobs()[: 1 if swarm.has_manifest else None]):
                self.fetch(node, blob)

    def fetch(self, node: VirtualNode, blob: int) -> None:
        """Open an ingest, and request the blob once there is a slot; a second pull waits for the first."""
        if blob not in node.fetches:
            request = SwarmRequest(self._swarm.digests[blob])
            fetch = node.fetches[blob] = Fetch(blob, request, requested_at=self._swarm.now)
            self._with_slot(node, fetch, self.request)

    def cancel(self, node: VirtualNode) -> None:
        """Cancel a node's pull, keeping its ingests."""
        for fetch in node.fetches.values():
            # A fully received blob is still committed.
            if fetch.offset < self._swarm.sizes[fetch.blob]:
                fetch.turn += 1
                fetch.requests += 1
                fetch.is_open = False
                self._swarm.mirror.disconnect(node, fetch)
                node.swarm.cancel(fetch.request)
                node.downloads.ended(self._swarm.digests[fetch.blob], is_done=False)
        self._swarm.flush(node)
        node.queue.clear()
        self._swarm.want_no_more(node)

    def restart(self, node: VirtualNode) -> None:
        """Simulate a containerd restart: resume each unfinished download at its current offset."""
        node.queue.clear()
        for fetch in node.fetches.values():
            if not fetch.is_done:
                fetch.turn += 1
                fetch.requests += 1
                self._swarm.mirror.abort_request(node, fetch)
                fetch.is_open = False
                self._free_slot(node, fetch)
                self._with_slot(node, fetch, self.request)

    def handle_upstream_failure(self, node: VirtualNode, fetch: Fetch) -> None:
        """Retry a broken registry download from the first host, or fail the pull if no byte arrived.

        After a failed pull, containerd 1.6 keeps the partial data and 2.2 discards it. The kubelet retries
        later.
        """
        if fetch.has_upstream_bytes:
            fetch.has_upstream_bytes = False
            self.request(node, fetch)
            return
        swarm = self._swarm
        for one in node.fetches.values():
            if not one.is_done:
                one.turn += 1
                one.requests += 1
                swarm.mirror.abort_request(node, one)
                one.is_open = False
                if not swarm.keeps_ingests:
                    one.offset = 0
                # In both cases the ingest's file is closed, and its readers are notified.
                node.swarm.ingest_ended(swarm.digests[one.blob], is_done=False, now=swarm.now)
                swarm.flush(node)
                swarm.mirror.copy_ended(node, one)
        node.queue.clear()
        swarm.failed_pulls += 1
        swarm.after(PULL_RETRY_DELAY, partial(self._retry_pull, node))

    def _retry_pull(self, node: VirtualNode) -> None:
        if node.is_alive:
            self.restart(node)

    def request(self, node: VirtualNode, fetch: Fetch) -> None:
        """Send a blob request to the node's mirror."""
        swarm = self._swarm
        fetch.requested_at, fetch.requests, fetch.is_open = swarm.now, fetch.requests + 1, True
        fetch.requested_offset = fetch.offset
        if not swarm.has_swarm:
            self.fall_back_to_registry(node, fetch)
            return
        request = fetch.request = SwarmRequest(
            swarm.digests[fetch.blob],
            offset=fetch.offset,
            total=swarm.sizes[fetch.blob],
            can_serve_partial=node.can_serve_partial,
        )
        request.registry = REGISTRY if swarm.is_confirmed else None
        # A request that starts mid-blob may be one of several ranges.
        node.swarm.watch_slot(request, swarm.now)
        swarm.mirror.request_source(node, fetch)
        swarm.after(request.check_at - swarm.now, partial(self._check_response, node, fetch, fetch.requests))

    def schedule_yield(self, node: VirtualNode, fetch: Fetch) -> None:
        """Free a download slot that a leased download is waiting for."""
        self._swarm.after(YIELD_TIME, partial(self._yield_slot, node, fetch, fetch.requests))

    def reopen(self, node: VirtualNode, fetch: Fetch) -> None:
        """End a response that has bytes. It cannot become a 404, so containerd requests the rest."""
        self._yield_slot(node, fetch, fetch.requests, has_no_bytes=False)

    def _check_response(self, node: VirtualNode, fetch: Fetch, request: int) -> None:
        """End a response if it is stuck, or if a leased download needs its slot."""
        if request != fetch.requests or not fetch.is_open or not node.is_alive:
            return
        swarm = self._swarm
        waited = swarm.now - fetch.waiting_since
        swarm.longest_wait = max(swarm.longest_wait, waited)
        has_no_bytes = fetch.has_no_bytes
        if waited >= CONFIG.search_timeout:
            if has_no_bytes and not node.swarm.slots.may_yield(fetch.request.digest, swarm.now):
                swarm.count_unleased_404(node, fetch)
                self.fall_back_to_registry(node, fetch)
            else:
                self._yield_slot(node, fetch, request, has_no_bytes=has_no_bytes)
        elif self._must_end(node, fetch):
            self._yield_slot(node, fetch, request)
        else:
            swarm.after(RESEND_INTERVAL, partial(self._check_response, node, fetch, request))

    def _must_end(self, node: VirtualNode, fetch: Fetch) -> bool:
        now = self._swarm.now
        if fetch.has_no_bytes:
            return node.swarm.must_yield(fetch.request, now)
        source = self._swarm.nodes.get(fetch.source)
        if source is None or not source.fetches[fetch.blob].is_done:
            return False
        is_read = bool(node.readers.get(fetch.blob))
        return node.swarm.must_end_midway(fetch.request, now, is_read=is_read)

    def _yield_slot(
        self, node: VirtualNode, fetch: Fetch, request: int, *, has_no_bytes: bool = True
    ) -> None:
        """End a response early, so that containerd queues for a slot again and retries."""
        swarm = self._swarm
        if request != fetch.requests or not fetch.is_open or not node.is_alive:
            return
        swarm.yields += has_no_bytes
        fetch.turn += 1
        swarm.mirror.abort_request(node, fetch)
        fetch.is_open = False
        if swarm.has_shared_slots:
            self._free_slot(node, fetch)
            self._with_slot(node, fetch, self.request)
        else:
            swarm.after(YIELD_TIME, partial(self._retry_request, node, fetch, request))

    def _retry_request(self, node: VirtualNode, fetch: Fetch, request: int) -> None:
        if request == fetch.requests and node.is_alive and not fetch.is_done:
            self.request(node, fetch)

    def fall_back_to_registry(self, node: VirtualNode, fetch: Fetch) -> None:
        """Handle a 404 by fetching from the registry, after queueing again if slots are shared."""
        fetch.turn += 1
        self._swarm.mirror.abort_request(node, fetch)
        fetch.is_open = False
        if self._swarm.has_shared_slots:
            self._free_slot(node, fetch)
            self._with_slot(node, fetch, self._fetch_upstream)
        else:
            self._fetch_upstream(node, fetch)

    def _fetch_upstream(self, node: VirtualNode, fetch: Fetch) -> None:
        swarm = self._swarm
        fetch.source, fetch.turn = REGISTRY, fetch.turn + 1
        fetch.has_upstream_bytes = False
        swarm.count_upstream_fetch(fetch.blob)
        swarm.after(swarm.registry_latency, partial(swarm.step, node, fetch, fetch.turn, None))

    def complete(self, node: VirtualNode, fetch: Fetch) -> None:
        """Commit a fully received blob."""
        self._free_slot(node, fetch)
        fetch.turn += 1
        fetch.is_open = False
        self._swarm.after(node.commit_delay, partial(self._committed, node, fetch))

    def _committed(self, node: VirtualNode, fetch: Fetch) -> None:
        if not node.is_alive:
            return
        swarm = self._swarm
        fetch.is_done, fetch.source = True, ""
        node.downloads.ended(swarm.digests[fetch.blob], is_done=True)
        swarm.committed(node, fetch.blob)
        if swarm.has_manifest and fetch.blob == 0:
            for blob in swarm.in_request_order(swarm.blobs()[1:]):
                self.fetch(node, blob)
        elif len(node.fetches) == len(swarm.sizes) and all(one.is_done for one in node.fetches.values()):
            node.finished_at = swarm.now

    def _with_slot(
        self, node: VirtualNode, fetch: Fetch, action: Callable[[VirtualNode, Fetch], None]
    ) -> None:
        def begin() -> None:
            fetch.has_slot = True
            action(node, fetch)

        node.queue.append(begin)
        self._next_in_queue(node)

    def _next_in_queue(self, node: VirtualNode) -> None:
        while node.slots and node.queue:
            node.slots -= 1
            node.queue.popleft()()

    def _free_slot(self, node: VirtualNode, fetch: Fetch) -> None:
        if fetch.has_slot:
            fetch.has_slot = False
            node.slots += 1
            self._next_in_queue(node)
