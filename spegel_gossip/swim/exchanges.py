"""Synchronises the membership table with a peer over TCP (push-pull).

A member joins the cluster by running a push-pull with a seed address.
"""

import math
import random
from collections.abc import Container, Generator, Mapping, Sequence
from dataclasses import dataclass

from spegel_gossip.errors import DecodeError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.buckets import bucket_count, bucket_hashes
from spegel_gossip.swim.claim_codec import array_header
from spegel_gossip.swim.claims import Claim, supersedes
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.exchange_codec import (
    EncodedClaims,
    encode_bucket_claims,
    encode_push_pull,
    read_push_pull_untrusted,
)
from spegel_gossip.swim.introspection import SwimCounters
from spegel_gossip.swim.members import Entry
from spegel_gossip.swim.messages import BucketHashes
from spegel_gossip.swim.outbox import Outbox, PushPull
from spegel_gossip.swim.view import View
from spegel_gossip.util.backoff import backoff

SCALE_THRESHOLD = 32
"""Cluster size above which membership tables are exchanged less often (memberlist's pushPullScale)."""

JOIN_FANOUT = 3
"""Maximum number of seed addresses contacted concurrently while joining the cluster."""

URGENT_RETRIES = 8
"""Maximum number of failed seed addresses that one urgent join retries ahead of their backoff."""

MAX_JOIN_BACKOFF = 15.0
"""Maximum backoff in seconds, before jitter, between attempts to join the cluster through a seed address."""

MEET_INTERVAL = 1.0
"""Minimum seconds between extra table exchanges, which start when a ping or ack reveals an outdated entry."""

FOLLOW_UP_INTERVAL = 2.0
"""Average seconds until the next membership table exchange, if the last one discovered new members."""

STREAM_TIMEOUT = 60.0
"""Seconds after which a table exchange is abandoned if the I/O layer has not reported its result."""

CLAIMS_A_TURN = 32
"""Number of received membership table entries to merge before yielding to the event loop.

Merging them takes about 1 ms, and the resulting updates to the content directory take another 1 ms.
"""

ENTRIES_A_TURN = 512
"""Number of local table entries to compare and encode before yielding to the event loop."""

type Turns[T] = Generator[None, float, T]
"""A generator that does a long computation in short steps.

Each `send(now)` runs one step. The result is the generator's return value.
"""


def at_once[T](turns: Turns[T], now: float) -> T:
    """Run a step-by-step generator to completion and return its result."""
    try:
        next(turns)
        while True:
            turns.send(now)
    except StopIteration as end:
        result: T = end.value
        return result


def push_pull_scale(n: int) -> int:
    """Return the factor that lengthens the interval between table exchanges in a cluster of `n` members.

    The factor is 1 up to 32 members, and 1 + ceil(log2(n) - 5) above that.
    """
    if n <= SCALE_THRESHOLD:
        return 1
    return 1 + math.ceil(math.log2(n) - math.log2(SCALE_THRESHOLD))


@dataclass(slots=True)
class _Seed:
    try_at: float
    failures: int = 0


class Exchanges:
    """Schedules membership table exchanges (push-pulls), builds their messages and merges the results."""

    def __init__(
        self, view: View, config: SwimConfig, rng: random.Random, outbox: Outbox, counters: SwimCounters
    ) -> None:
        self._view = view
        self._config = config
        self._rng = rng
        self._outbox = outbox
        self._counters = counters
        self._push_pull_at: float | None = None
        self._next_resync_at = -math.inf
        self._in_progress: dict[PushPull, float] = {}
        self._seeds: dict[Address, _Seed] = {}
        self._seed_names: dict[Address, str] = {}
        self.seeds_reached = 0

    def start(self, now: float) -> None:
        """Schedule the first periodic table exchange at a random time within one exchange interval."""
        self._push_pull_at = now + self._rng.random() * self._config.push_pull_interval

    def stop(self) -> None:
        self._push_pull_at = None
        self._seeds.clear()

    def join(self, addresses: Sequence[Address], now: float, *, is_urgent: bool = False) -> None:
        """Start joining the cluster through these seed addresses, which replace any earlier seeds.

        Addresses of members that are already known to be live are skipped.
        """
        wanted = [address for address in dict.fromkeys(addresses) if not self._is_known(address)]
        if len(wanted) > self._config.max_seeds:
            wanted = self._rng.sample(wanted, self._config.max_seeds)
        self._seeds = {address: self._seeds.get(address) or _Seed(now) for address in wanted}
        kept = dict.fromkeys(addresses)
        self._seed_names = {address: name for address, name in self._seed_names.items() if address in kept}
        if is_urgent:
            self._hedge(now)
        self._try_seeds(now)

    def meet(self, name: str, address: Address, now: float) -> None:
        """Start a table exchange with a member whose entry in the local table is missing or out of date.

        At most one such exchange starts per `MEET_INTERVAL`.
        """
        if self._push_pull_at is not None and now >= self._next_resync_at:
            self._next_resync_at = now + MEET_INTERVAL
            self._open(PushPull(name, (address,)), now)

    def next_timer_at(self) -> float | None:
        times = [] if self._push_pull_at is None else [self._push_pull_at]
        if self._joins_in_progress() < JOIN_FANOUT:
            times.extend(seed.try_at for seed in self._seeds.values())
        elif self._seeds:
            times.append(min(self._in_progress.values()) + STREAM_TIMEOUT)
        return min(times, default=None)

    def handle_timer(self, now: float) -> None:
        """Abandon the membership table exchanges that timed out, and start those that are due."""
        for exchange, started_at in list(self._in_progress.items()):
            if started_at + STREAM_TIMEOUT <= now:  # rounds as in `next_timer_at`
                self.failed(exchange, now)
        if self._push_pull_at is not None and self._push_pull_at <= now:
            interval = self._config.push_pull_interval * push_pull_scale(self._view.table.n)
            self._push_pull_at = now + interval
            for peer in self._view.table.sample(1, self._rng):
                # Try the current address first.
                addresses = dict.fromkeys((peer.address, *peer.member.record.addresses))
                self._open(PushPull(peer.name, tuple(addresses)), now)
        self._try_seeds(now)

    def hashes(self, now: float) -> bytes:
        entries = self._shared_entries(now)
        return encode_push_pull(BucketHashes(_hashes_of(entries, bucket_count(len(entries)))))

    def answer(self, body: bytes, peer: str) -> Turns[bytes]:
        """Return the response body for a peer's request in a membership table exchange.

        The first request holds hashes of the peer's table, and the response holds the local entries that may
        differ. The second request holds entries to merge, and the response is empty.
        """
        message = read_push_pull_untrusted(body)
        now = yield
        if isinstance(message, EncodedClaims):
            yield from self._merge(message, peer)
            return b""
        self._counters.push_pulls_answered += 1
        count = len(message.hashes)
        entries = self._shared_entries(now)
        ours = _hashes_of(entries, count)
        differing = [at for at, theirs in enumerate(message.hashes) if theirs != ours[at]]
        claims = yield from self._encode_updates(entries, set(differing), count, theirs={})
        return encode_bucket_claims(self._view.name, count, differing, claims)

    def claims(self, answer: bytes, exchange: PushPull) -> Turns[bytes | None]:
        """Merge a peer's response, and return a request with the entries that the peer lacks, if any."""
        message = read_push_pull_untrusted(answer)
        now = yield
        if not isinstance(message, EncodedClaims):
            raise DecodeError(
                "invalid response in a membership table exchange: expected table entries, got hashes"
            )
        if not exchange.peer:
            self._seed_reached(exchange, message.name)
        # Continue even if the peer has our name. If the peer is this process, nothing changes. If it is
        # another process, it needs our claim to detect the name conflict.
        known = self._view.table.n
        theirs = yield from self._merge(message, message.name)
        if self._view.table.n > known:
            self._follow_up(now)
        count = max(1, message.bucket_count)
        differing = set(message.buckets)
        updates = yield from self._encode_updates(self._shared_entries(now), differing, count, theirs)
        return encode_bucket_claims(self._view.name, 0, (), updates) if updates else None

    def _encode_updates(
        self, entries: Sequence[Entry], buckets: Container[int], count: int, theirs: Mapping[str, Claim]
    ) -> Turns[list[bytes]]:
        """Encode the local table entries that are missing or outdated in the peer's entries, `theirs`.

        The table is split into `count` hash buckets, and only those in `buckets` are examined.
        """
        rows: list[bytes] = []
        mask = count - 1
        now = yield
        for processed, entry in enumerate(entries, start=1):
            if entry.name_hash & mask in buckets:
                known = theirs.get(entry.name)
                if known is None or supersedes(entry.member, known):
                    rows.append(array_header(entry.packed.count) + entry.packed.fields(entry.age(now)))
            if processed % ENTRIES_A_TURN == 0:
                now = yield
        return rows

    def _merge(self, message: EncodedClaims, peer: str) -> Turns[dict[str, Claim]]:
        """Merge a peer's entries into the local membership table, and return them by member name."""
        received: dict[str, Claim] = {}
        spread = self._view.table.n > 1
        now = yield
        for processed, claim in enumerate(message, start=1):
            self._view.hear_push_pull(claim, peer, now, spread=spread)
            received[claim.name] = claim
            if processed % CLAIMS_A_TURN == 0:
                now = yield
        return received

    def done(self, exchange: PushPull, now: float) -> None:
        self._in_progress.pop(exchange, None)
        self._try_seeds(now)

    def failed(self, exchange: PushPull, now: float) -> None:
        if self._in_progress.pop(exchange, None) is None:
            return
        self._counters.push_pulls_failed += 1
        if not exchange.peer:
            self._retry(exchange.addresses[0], now)
        self._try_seeds(now)

    def _shared_entries(self, now: float) -> list[Entry]:
        return self._view.table.told(now, silent_age=self._config.tombstone_silent_age)

    def _open(self, exchange: PushPull, now: float) -> bool:
        if exchange in self._in_progress or len(self._in_progress) >= self._config.max_push_pulls:
            return False
        self._begin(exchange, now)
        return True

    def _begin(self, exchange: PushPull, now: float) -> None:
        self._in_progress[exchange] = now
        self._counters.push_pulls += 1
        self._outbox.open(exchange)

    def _joins_in_progress(self) -> int:
        return sum(1 for exchange in self._in_progress if not exchange.peer)

    def _try_seeds(self, now: float) -> None:
        for address, seed in list(self._seeds.items()):
            if self._is_known(address):
                del self._seeds[address]
            elif seed.try_at <= now and self._joins_in_progress() < JOIN_FANOUT:
                # Retry eventually even if the driver never reports a result.
                seed.try_at = now + STREAM_TIMEOUT
                if not self._open(PushPull("", (address,)), now):
                    seed.try_at = now + MEET_INTERVAL

    def _hedge(self, now: float) -> None:
        """Contact more seeds now. The exchanges in progress may be waiting for machines that are gone."""
        if len(self._in_progress) >= self._config.max_seeds:
            return
        idle = [address for address in self._seeds if PushPull("", (address,)) not in self._in_progress]
        untried = [address for address in idle if not self._seeds[address].failures]
        failed = [address for address in idle if self._seeds[address].failures]
        for address in untried[:JOIN_FANOUT] + self._rng.sample(failed, min(URGENT_RETRIES, len(failed))):
            self._seeds[address].try_at = now + STREAM_TIMEOUT
            self._begin(PushPull("", (address,)), now)

    def _retry(self, address: Address, now: float) -> None:
        seed = self._seeds.get(address)
        if seed is None:
            return
        if self._view.table.n > 1:
            # Already joined, so do not retry. The driver resolves the seeds again soon.
            del self._seeds[address]
            return
        pause = backoff(seed.failures, first=1.0, longest=MAX_JOIN_BACKOFF)
        seed.failures += 1
        seed.try_at = now + pause * (0.75 + 0.5 * self._rng.random())

    def _seed_reached(self, exchange: PushPull, name: str) -> None:
        address = exchange.addresses[0]
        self._seeds.pop(address, None)
        if len(self._seed_names) < self._config.max_seeds:
            self._seed_names[address] = name
        if name != self._view.name:  # a seed's DNS name can resolve to this node
            self.seeds_reached += 1

    def _follow_up(self, now: float) -> None:
        """Schedule the next membership table exchange early, because the last one found new members.

        Members that join in the same second can miss each other, because a small cluster gossips each change
        only a few times. Each early exchange doubles the number of known members. A stable cluster rarely
        needs early exchanges.
        """
        if self._push_pull_at is not None:
            soon = now + FOLLOW_UP_INTERVAL * (0.5 + self._rng.random())
            self._push_pull_at = min(self._push_pull_at, soon)

    def is_own(self, address: Address) -> bool:
        own = self._view.own.member.record
        return address in own.addresses or self._seed_names.get(address) == own.name

    def _is_known(self, address: Address) -> bool:
        name = self._seed_names.get(address)
        return (
            self.is_own(address)
            or self._view.table.at_address(address) is not None
            or (name is not None and self._view.table.is_live_other(name))
        )


def _hashes_of(entries: Sequence[Entry], count: int) -> tuple[int, ...]:
    return bucket_hashes([(entry.name_hash, entry.claim_hash) for entry in entries], count)
