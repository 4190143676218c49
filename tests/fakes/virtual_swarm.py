"""Simulates a cluster that pulls one image, in virtual time.

Each node runs the real `SwarmNode`. Its environment is simulated: a registry and links with limited
bandwidth, ingests that grow 1 MiB at a time, and containerd's three download slots with their queue. Streams
that share a link take turns, so they get equal shares of it.
"""

from __future__ import annotations

import heapq
import random
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from fakes.virtual_containerd import VirtualContainerd
from fakes.virtual_directory import OWNERS, VirtualDirectory
from fakes.virtual_mirror import CONFIG, LATENCY, VirtualMirror
from fakes.virtual_node import REGISTRY, Fetch, Link, VirtualNode
from fakes.virtual_sources import has_source
from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.messages import FetchMessage, Progress
from spegel_gossip.routing.swarm.node import SwarmNode
from spegel_gossip.routing.swarm.request import SwarmRequest
from spegel_gossip.routing.swarm.speed_tests import SpeedTest
from spegel_gossip.swim.names import name_hash

STEP: Final = 1 << 20
POLL_DELAY: Final = 0.01
"""The average delay, in seconds, before the reader of a partial copy sees a new write."""

TURN_SECONDS: Final = 0.025
"""The longest that one stream occupies a node's link; a slow link splits a step."""

RECORD_DELAY: Final = 0.1
"""Seconds from a commit until the owners have the record."""

RECORD_RETRY: Final = 1.0
"""Seconds before an advertisement is resent to an unreachable owner."""

MANIFEST_BYTES: Final = 2_000

STALL_CHECK_INTERVAL: Final = 0.25
"""Seconds between a reader's checks for stalled sources."""


class VirtualSwarm:
    """A simulated cluster, a registry, and the blobs of one image."""

    def __init__(
        self,
        n: int,
        sizes: list[int],
        *,
        node_rate: float,
        registry_rate: float,
        seed: int = 1,
        has_shared_slots: bool = True,
        has_swarm: bool = True,
        has_manifest: bool = False,
        step: int = STEP,
    ) -> None:
        """Create the nodes without starting a pull.

        Args:
            n: the number of nodes
            sizes: the blob sizes in bytes
            node_rate: each node's link rate in each direction, in bytes per second
            registry_rate: the registry's link rate
            seed: the random seed
            has_shared_slots: whether a request that got a 404 queues for a slot again
            has_swarm: whether nodes request sources from the ring owners
            has_manifest: whether a small manifest blob is fetched before the others
            step: the size of each write to an ingest
        """
        self.now = 0.0
        self.rng = random.Random(seed)
        self.has_manifest = has_manifest
        self.sizes = [MANIFEST_BYTES, *sizes] if has_manifest else sizes
        self.registry = Link(registry_rate)
        self.site_link = Link(float("inf"))
        """Carries all traffic between zones."""
        self.speed_tests_fail_until = 0.0
        self.is_confirmed = True
        """Whether the registry confirmed the pulls."""
        self.has_shared_slots, self.has_swarm = has_shared_slots, has_swarm
        names = [f"n{number}" for number in range(n)]
        self.names = {name_hash(name): name for name in names}
        self.zones = dict.fromkeys(names, "z")
        self.nodes: dict[str, VirtualNode] = {}
        for number, name in enumerate(names):
            part = SwarmNode(
                VirtualDirectory(self, name), first_id=number << 32, can_test_with=lambda _name: True
            )
            self.nodes[name] = VirtualNode(name, node_rate, part)
        self.owners = {name: node.swarm.owner for name, node in self.nodes.items()}
        self.keys = [pack_key(Digest("sha256", f"{self.rng.getrandbits(256):064x}")) for _ in self.sizes]
        self.digests = [Digest("sha256", key[1:].hex()) for key in self.keys]
        self.blob_of = {key: number for number, key in enumerate(self.keys)}
        self.number_of = {digest: number for number, digest in enumerate(self.digests)}
        self.holders: dict[int, dict[str, None]] = {number: {} for number in self.blobs()}
        self.blocked_advertisements: set[tuple[str, str, int]] = set()
        """The advertisements that a partition has blocked, as (owner, holder, blob)."""

        self.most_upstream: Counter[int] = Counter()
        """The peak number of concurrent leased registry downloads of each blob."""
        self.lease_holders: dict[int, dict[str, None]] = {number: {} for number in self.blobs()}
        self.moves = self.yields = self.busy = self.uncounted_404s = self.failed_pulls = 0
        self.needless_404s: list[tuple[float, str, int]] = []
        """The 404s sent while another node had the whole blob, or a larger copy that was growing."""
        self.is_split_known = False
        """Whether each side has declared the nodes of the others dead."""
        self.registry_piece = step
        """Bytes that the registry sends per turn. A value below `step` interleaves the downloads' writes."""
        self.registry_latency = 0.02
        """Seconds before the registry responds to a request."""
        self.is_registry_away = False
        """Whether the registry is down: it refuses new connections and breaks open ones."""
        self.asks_in_order = True
        """Whether each containerd requests layers in manifest order rather than its own order."""
        self.keeps_ingests = True
        """Whether the ingests of a pull that failed stay, as in containerd 1.6; 2.2 removes them."""
        self.max_partial_uploads = CONFIG.max_partial_uploads
        self.longest_wait, self.most_partial_uploads = 0.0, 0
        self.answered_at: list[float] = []
        self._step = step
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._rings = [self.rng.sample(sorted(self.nodes), n) for _ in self.sizes]
        self._pulling: dict[str, VirtualNode] = {}
        self.reported: dict[tuple[str, str, PackedKey], tuple[float, int]] = {}
        """The time and offset of the last progress report that each owner got for each download."""
        self.mirror, self.containerd = VirtualMirror(self), VirtualContainerd(self)
        self.after(STALL_CHECK_INTERVAL, self._check_stalls)

    # -- control ------------------------------------------------------------------------------

    def pull(self, names: list[str] | None = None, *, spread: float = 0.01) -> None:
        """Make nodes start pulling all blobs within `spread` seconds of each other."""
        for name in names or list(self.nodes):
            self._pulling[name] = self.nodes[name]
            self.after(self.rng.uniform(0.0, spread), partial(self.containerd.begin, self.nodes[name]))

    def give(self, name: str, *, but: Collection[int] = ()) -> None:
        """Preload a node with all blobs except those in `but`."""
        for number in self.blobs():
            if number not in but:
                self.holders[number][name] = None
                request = SwarmRequest(self.digests[number])
                self.nodes[name].fetches[number] = Fetch(number, request, self.sizes[number], is_done=True)
        self.nodes[name].finished_at = None if but else self.now

    def kill(self, name: str) -> None:
        """Kill a node. Its directory records vanish at once, but the other nodes are not notified."""
        self.nodes[name].is_alive = False
        for held in self.holders.values():
            held.pop(name, None)

    def want_no_more(self, node: VirtualNode) -> None:
        """Stop waiting for a node's pull to finish."""
        self._pulling.pop(node.name, None)

    def run(self, until: float) -> None:
        """Run the simulation until all pulls have finished, or until the time `until`."""
        while self._events and self._events[0][0] <= until and not self.is_over():
            self.now, _, action = heapq.heappop(self._events)
            action()
        if not self.is_over():
            self.now = until

    def is_over(self) -> bool:
        """Whether every live node has finished its pull."""
        return all(node.finished_at is not None for node in self._pulling.values() if node.is_alive)

    @property
    def makespan(self) -> float:
        """The time at which the last pull finished."""
        living = [node for node in self._pulling.values() if node.is_alive]
        return max((float("inf") if one.finished_at is None else one.finished_at) for one in living)

    @property
    def egress(self) -> float:
        """The bytes that the registry sent, as a multiple of the image size."""
        return self.registry.sent / sum(self.sizes)

    def after(self, delay: float, action: Callable[[], None]) -> None:
        """Schedule `action` to run after `delay` seconds."""
        self._at(self.now + delay, action)

    def _at(self, when: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (when, self._count, action))

    def in_request_order(self, blobs: list[int]) -> list[int]:
        """Return blobs in the order in which containerd requests them."""
        return blobs if self.asks_in_order else self.rng.sample(blobs, len(blobs))

    # -- topology -----------------------------------------------------------------------------

    def blobs(self) -> list[int]:
        """Return the numbers of all blobs."""
        return list(range(len(self.sizes)))

    def ring_of(self, number: int) -> list[str]:
        """Return all nodes in a blob's ring order, with its owners first."""
        return self._rings[number]

    def owners_of(self, number: int, requester: str) -> list[str]:
        """Return a blob's ring owners among the nodes that `requester` believes to be alive."""
        owners: list[str] = []
        for name in self._rings[number]:
            if self.nodes[name].is_alive and not (self.is_split_known and self.is_cut(name, requester)):
                owners.append(name)
            if len(owners) == OWNERS:
                break
        return owners

    def is_cut(self, one: str, other: str) -> bool:
        """Return whether two nodes cannot communicate."""
        ends = (self.nodes[one], self.nodes[other])
        return not all(end.is_alive for end in ends) or ends[0].side != ends[1].side

    # -- messages -----------------------------------------------------------------------------

    @property
    def unix_ms(self) -> int:
        """The wall-clock time in milliseconds, shared by all nodes."""
        return int(self.now * 1000)

    def flush(self, node: VirtualNode) -> None:
        """Send a node's messages, continue its decided requests, and schedule its next timer."""
        if not node.is_alive:
            return
        for to, message in node.swarm.messages_to_send():
            self.after(LATENCY, partial(self._deliver, node.name, to, message))
        for request in node.swarm.decided():
            self.mirror.run_next_action(node, request)
        for test in node.swarm.speed_tests.drain():
            self._run_speed_test(node, test, test.size, self.now + test.timeout)
        timer_at = node.swarm.next_timer_at()
        if timer_at is not None and max(timer_at, self.now) < node.wakes_at:
            node.wakes_at = max(timer_at, self.now)
            self._at(node.wakes_at, partial(self._wake, node, node.wakes_at))

    def _run_speed_test(self, node: VirtualNode, test: SpeedTest, remaining: int, deadline: float) -> None:
        """Move a test's bytes, taking turns with the other transfers on the links."""
        if self.is_cut(node.name, test.peer) or not self.speed_tests_fail_until <= self.now <= deadline:
            return
        if not remaining:
            node.swarm.speed_tests.completed(test, self.now)
            self.flush(node)
            return
        peer = self.nodes[test.peer]
        links = [peer.uplink, node.downlink] + [node.uplink, peer.downlink] * (not test.is_download_only)
        piece = min(remaining, int(min(link.rate for link in links) * TURN_SECONDS))
        done_at = max(link.send(piece, self.now) for link in links)
        self._at(done_at, partial(self._run_speed_test, node, test, remaining - piece, deadline))

    def _wake(self, node: VirtualNode, at: float) -> None:
        if node.wakes_at == at and node.is_alive:
            node.wakes_at = float("inf")
            node.swarm.handle_timer(self.now, self.unix_ms)
            self.flush(node)
            self.mirror.end_abandoned_uploads(node)

    def _deliver(self, sender: str, to: str, message: FetchMessage) -> None:
        if self.is_cut(sender, to):
            return
        if isinstance(message, Progress):
            self.reported |= {(to, sender, item.key): (self.now, item.offset) for item in message.items}
        node = self.nodes[to]
        reply = node.swarm.receive(message, sender, self.now, self.unix_ms)
        if reply is not None:
            self.after(LATENCY, partial(self._deliver, to, sender, reply))
        self.flush(node)

    def _check_stalls(self) -> None:
        for node in self.nodes.values():
            if node.is_alive:
                self.mirror.abandon_stalled_sources(node)
        self.after(STALL_CHECK_INTERVAL, self._check_stalls)

    # -- bytes --------------------------------------------------------------------------------

    def step(
        self,
        node: VirtualNode,
        fetch: Fetch,
        turn: int,
        parent: VirtualNode | None,
        *,
        available: int | None = None,
        sent: int = 0,
    ) -> None:
        """Send a node the next step of a blob, or the rest of it, from the registry or from another node."""
        if fetch.turn != turn or not node.is_alive:
            return
        if parent is None and self.is_registry_away:
            self.containerd.handle_upstream_failure(node, fetch)
            return
        if parent is None and (not node.upstream_rate or not self.registry.rate):
            # Poll an unresponsive registry again, because it may recover.
            self.after(1.0, partial(self.step, node, fetch, turn, None))
            return
        size = self.sizes[fetch.blob]
        count = min(self._step, (size if available is None else available) - fetch.offset)
        if parent is None:
            piece = min(count - sent, self.registry_piece, int(node.downlink.rate * TURN_SECONDS))
            done_at = max(link.send(piece, self.now) for link in (self.registry, node.downlink))
            done_at = max(done_at, self.now + piece / node.upstream_rate)
        else:
            links = [parent.uplink, node.downlink]
            links += [self.site_link] * (self.zones[parent.name] != self.zones[node.name])
            piece = min(count - sent, int(min(link.rate for link in links) * TURN_SECONDS))
            done_at = fetch.in_transit_until = max(link.send(piece, self.now) for link in links)
            fetch.buffered = sent
        if sent + piece < count:
            self._at(
                done_at, partial(self.step, node, fetch, turn, parent, available=available, sent=sent + piece)
            )
            return
        self.after(done_at - self.now, partial(self._arrived, node, fetch, turn, parent, count))

    def _arrived(
        self, node: VirtualNode, fetch: Fetch, turn: int, parent: VirtualNode | None, count: int
    ) -> None:
        if fetch.turn != turn or not node.is_alive or (parent and self.is_cut(node.name, parent.name)):
            return
        fetch.offset, fetch.buffered = fetch.offset + count, 0
        if parent is not None and fetch.has_no_bytes:
            node.swarm.first_byte_received(fetch.request)
        is_first = fetch.offset == count
        fetch.grown_at = fetch.arrived_at = self.now
        if is_first:
            self.answered_at.append(self.now - fetch.requested_at)
        self._grown(node, fetch)
        if fetch.offset >= self.sizes[fetch.blob]:
            self.mirror.disconnect(node, fetch)
            self.containerd.complete(node, fetch)
        elif parent is None:
            fetch.has_upstream_bytes = True
            self.step(node, fetch, turn, None)
        else:
            self.mirror.tail(node, fetch, turn)

    def _grown(self, node: VirtualNode, fetch: Fetch) -> None:
        digest, size = self.digests[fetch.blob], self.sizes[fetch.blob]
        node.swarm.ingest_changed(digest, offset=fetch.offset, total=size, now=self.now)
        self.most_partial_uploads = max(self.most_partial_uploads, node.partial_uploads)
        self.flush(node)
        for wake in node.tails.pop(fetch.blob, []):
            self.after(POLL_DELAY, wake)

    def committed(self, node: VirtualNode, blob: int) -> None:
        """Advertise a blob that a node has committed."""
        self.flush(node)
        self.after(RECORD_DELAY, partial(self._recorded, node, blob))

    def _recorded(self, node: VirtualNode, number: int) -> None:
        if node.is_alive:
            self.holders[number][node.name] = None
            for owner in self.owners_of(number, node.name):
                self._deliver_advertisement(owner, node, number)

    def _deliver_advertisement(self, owner: str, node: VirtualNode, number: int) -> None:
        """Deliver a holder's advertisement to an owner, retrying until the owner is reachable."""
        record = (owner, node.name, number)
        if not (node.is_alive and self.nodes[owner].is_alive):
            self.blocked_advertisements.discard(record)
            return
        if self.is_cut(owner, node.name):
            self.blocked_advertisements.add(record)
            self.after(RECORD_RETRY, partial(self._deliver_advertisement, owner, node, number))
            return
        self.blocked_advertisements.discard(record)
        self.nodes[owner].swarm.holder_added(self.keys[number], node.name, self.now)
        self.flush(self.nodes[owner])

    # -- counting -----------------------------------------------------------------------------

    def count_upstream_fetch(self, blob: int) -> None:
        """Update the peak number of nodes that fetch a blob from the registry."""
        fetching = sum(
            one.is_alive
            and blob in one.fetches
            and one.fetches[blob].source == REGISTRY
            and one.fetches[blob].is_leased
            for one in self.nodes.values()
        )
        self.most_upstream[blob] = max(self.most_upstream[blob], fetching)

    def leased(self, node: VirtualNode, fetch: Fetch) -> None:
        """Count a 404 that was sent with a lease."""
        fetch.is_leased = True
        self.lease_holders[fetch.blob][node.name] = None
        if has_source(self, node, fetch):
            self.needless_404s.append((self.now, node.name, fetch.blob))

    def count_unleased_404(self, node: VirtualNode, fetch: Fetch) -> None:
        """Count a 404 that was sent without a lease."""
        fetch.is_leased = False
        self.uncounted_404s += 1
        if has_source(self, node, fetch):
            self.needless_404s.append((self.now, node.name, fetch.blob))
