"""Joins the cluster through seeds and cached member addresses.

A small JSON file in the state directory stores member addresses and the boot number, which must increase with
every restart. If the file is missing, damaged or unwritable, the node relies on its seeds and its clock.

A new node retries joining at short intervals, because it is about to pull most of its images.
"""

import json
import random
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Protocol

import structlog
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.response import PeerRefusedError, WireError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import INCARNATION_LIMIT
from spegel_gossip.util.durable import StateFile
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

CACHE_FILE = "members.json"

MAX_CACHED_ADDRESSES = 256
"""Maximum number of cached member addresses. This is enough to rejoin a cluster of any size."""

MAX_CACHE_BYTES = 256 * 1024

SEEDS_INTERVAL = (15.0, 60.0)
"""Minimum and maximum seconds between seed lookups. Lookups continue after joining, to heal partitions."""

CLUSTER_LOOKUP_INTERVAL = 1.0
"""Average seconds between the lookups of all members together, if the seeds list every node.

A new node has no cluster DNS until its network plugin runs. The members do, so they find it and contact it.
"""

MAX_CLUSTER_LOOKUP_RATE = 20.0
"""Lookups per second that the listed nodes may make together, whether or not they have found each other."""

NEW_NODE_PERIOD = 120.0
"""Seconds for which a node without peers tries to join every `URGENT_INTERVAL`.

The period begins when the node starts, and again whenever such a node finds a new seed address.
"""

URGENT_INTERVAL = 0.5
"""Seconds between urgent attempts to join. A pull waits for an attempt at most this long."""

ISOLATED_INTERVAL = 15.0
"""Average seconds between later attempts, while this node has no peers."""

MAX_LOOKUPS = 64
"""Maximum number of seed lookups in progress. They overlap, because a lost DNS query takes seconds."""

POLL_INTERVAL = 0.01
"""Seconds between a waiting pull's checks of the attempt to join."""

CACHED_SEEDS = 16
"""Number of saved member addresses to try, in addition to the seeds, while this node has no peers."""

SAVE_DELAY = 2.0
"""Seconds between a membership change and saving the cache, so that a burst of joins causes one write."""

SAVE_INTERVAL = 30.0
"""Minimum seconds between writes of the member addresses to disk."""

WARNING_DELAY = 3.0
"""Seconds after startup before failed joins are logged. Early failures are normal while other nodes start."""

type FindSeeds = Callable[[], Awaitable[Sequence[Address]]]


class MemberCache:
    def __init__(self, state_dir: Path) -> None:
        self._file = StateFile(
            state_dir / CACHE_FILE,
            max_bytes=MAX_CACHE_BYTES,
            loss="after a restart, this node can find its peers only through its seeds",
        )
        # The event loop and a worker thread write through the same temporary file.
        self._writing = threading.Lock()
        self._has_changed = trio.Event()
        self.boot, self.addresses = self._file.read(_parse_untrusted) or (0, ())

    def next_boot(self, now: float) -> int:
        """Choose, save and return the boot number that identifies this run of the process.

        `now` is the Unix time in seconds. The result is always higher than the previously saved number.
        """
        self.save_boot(max(round(now * 1000), self.boot + 1))
        return self.boot

    def save_boot(self, boot: int) -> None:
        """Save the boot number, which must increase with each restart even if the clock moves back."""
        self.boot = boot
        self._write()

    def save_addresses(self, addresses: Sequence[Address]) -> None:
        """Save member addresses to the cache file. This blocks on disk I/O."""
        self.addresses = tuple(addresses[:MAX_CACHED_ADDRESSES])
        self._write()

    def changed(self) -> None:
        """Schedule saving the member addresses to the cache file, because the membership changed."""
        self._has_changed.set()

    async def run(self, addresses: Callable[[], Sequence[Address]], rng: random.Random) -> None:
        """Save a sample of the members' addresses after each change, until cancelled."""
        while True:
            await self._has_changed.wait()
            await trio.sleep(SAVE_DELAY)
            self._has_changed = trio.Event()
            known = addresses()
            if not known:
                continue  # stale addresses are better than none
            chosen = rng.sample(known, min(MAX_CACHED_ADDRESSES, len(known)))
            await run_in_thread(self.save_addresses, chosen, abandon_on_cancel=True)
            await trio.sleep(SAVE_INTERVAL)

    def _write(self) -> None:
        with self._writing:
            # Read under the lock, so that the last writer saves the newest values.
            content = {
                "boot": self.boot,
                "addresses": [[address.host, address.port] for address in self.addresses],
            }
            self._file.write(json.dumps(content).encode())


def _parse_untrusted(data: bytes) -> tuple[int, tuple[Address, ...]]:
    """Return the saved boot number and member addresses, or raise `ValueError`."""
    try:
        content = json.loads(data)
        boot = content["boot"]
        addresses = tuple(
            Address.make(host, port) for host, port in content["addresses"][:MAX_CACHED_ADDRESSES]
        )
    except (KeyError, TypeError, AttributeError, RecursionError, ConfigError) as exc:
        raise ValueError(f"invalid member cache: {exc!r}") from exc
    if not isinstance(boot, int) or not 0 <= boot < INCARNATION_LIMIT - 1:
        raise ValueError("the `boot` field in members.json is not an integer in the valid range")
    return boot, addresses


class Membership(Protocol):
    """The part of the membership protocol that `Joiner` drives."""

    @property
    def live_count(self) -> int:
        """The number of live members, including this node."""

    @property
    def is_exchanging(self) -> bool:
        """Whether a request to a seed or member is in progress."""

    def join(self, seeds: Sequence[Address], *, is_urgent: bool) -> None: ...

    def is_own(self, address: Address) -> bool: ...

    def report_isolation(self, seeds: Sequence[Address]) -> None: ...


class Joiner:
    """Decides when to look up the seeds and join through them."""

    def __init__(
        self,
        membership: Membership,
        cache: MemberCache,
        rng: random.Random,
        *,
        find_seeds: FindSeeds,
        known_seeds: Callable[[], Sequence[Address]],
        discovers_all_nodes: bool,
    ) -> None:
        """`find_seeds` is called periodically and must not raise.

        `known_seeds` returns addresses that need no lookup. They are used only while the node is alone.
        """
        self._membership = membership
        self._cache = cache
        self._rng = rng
        self._find_seeds = find_seeds
        self._known_seeds = known_seeds
        self._discovers_all_nodes = discovers_all_nodes
        self._started_at = self._urgent_until = self._looked_up_at = -inf
        self._lookups = 0
        self._wake = trio.Event()
        self.seeds: Sequence[Address] = ()
        """The result of the latest lookup."""
        self.listed: Sequence[Address] = ()
        """The result of the latest lookup that found anything."""

    async def run(self) -> None:
        self._started_at = trio.current_time()
        self._hurry(NEW_NODE_PERIOD)
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                # Resample each time, because the previous addresses may all be stale.
                saved = self._cache.addresses if self._is_alone else ()
                cached = self._rng.sample(saved, min(CACHED_SEEDS, len(saved)))
                if self._is_alone:
                    self._join_alone(cached)
                if self._may_look_up:
                    self._looked_up_at = trio.current_time()
                    self._lookups += 1
                    nursery.start_soon(self._look_up, cached)
                with trio.move_on_after(self._interval()):
                    await self._wake.wait()

    async def before_pull(self) -> None:
        """Try to join now if the node is alone. A new node that may have peers awaits the result briefly."""
        if not self._is_alone:
            return
        self._hurry(URGENT_INTERVAL)
        self._wake.set()
        if trio.current_time() >= self._started_at + NEW_NODE_PERIOD or self.is_only_seed:
            return
        with trio.move_on_after(URGENT_INTERVAL):
            while self._is_attempting and self._is_alone:  # noqa: ASYNC110 - several tasks end an attempt
                await trio.sleep(POLL_INTERVAL)

    @property
    def is_only_seed(self) -> bool:
        """Whether the latest lookup found this node's own address and no other."""
        return bool(self.seeds) and all(map(self._membership.is_own, self.seeds))

    @property
    def _is_alone(self) -> bool:
        return self._membership.live_count <= 1

    @property
    def _is_urgent(self) -> bool:
        return trio.current_time() < self._urgent_until

    @property
    def _is_attempting(self) -> bool:
        return self._wake.is_set() or self._lookups > 0 or self._membership.is_exchanging

    @property
    def _may_look_up(self) -> bool:
        is_due = trio.current_time() >= self._looked_up_at + len(self.listed) / MAX_CLUSTER_LOOKUP_RATE
        return is_due and self._lookups < (MAX_LOOKUPS if self._is_alone else 1)

    def _hurry(self, seconds: float) -> None:
        self._urgent_until = max(self._urgent_until, trio.current_time() + seconds)

    async def _look_up(self, cached: Sequence[Address]) -> None:
        try:
            found = await self._find_seeds()
        finally:
            self._lookups -= 1
        previous, self.seeds = self.seeds, found
        self.listed = found or self.listed
        if not self._is_alone:
            self._membership.join(found, is_urgent=False)
        elif set(found) - set(previous):
            self._hurry(NEW_NODE_PERIOD)
            self._join_alone(cached)

    def _join_alone(self, cached: Sequence[Address]) -> None:
        if trio.current_time() >= self._started_at + WARNING_DELAY:
            self._membership.report_isolation(self.seeds)
        self._membership.join([*self.seeds, *self._known_seeds(), *cached], is_urgent=self._is_urgent)

    def _interval(self) -> float:
        jitter = self._rng.uniform(0.75, 1.25)
        if self._is_alone and self._is_urgent:
            return URGENT_INTERVAL * jitter
        if self._is_alone and not (self._discovers_all_nodes and self.seeds):
            return ISOLATED_INTERVAL * jitter
        share = CLUSTER_LOOKUP_INTERVAL * self._membership.live_count if self._discovers_all_nodes else inf
        return min(share * jitter, self._rng.uniform(*SEEDS_INTERVAL))


@dataclass(frozen=True, slots=True)
class SeedFailure:
    """A failure to join the cluster through one seed, with its reason and advice for the operator."""

    seed: str
    """The seed's address, or the setting that could not be resolved to an address."""

    reason: str
    remedy: str


def seed_failure(seed: Address, error: Exception) -> SeedFailure:
    reason = (error.reason if isinstance(error, WireError) else str(error)).removeprefix(f"{seed}: ")
    remedy = f"check that a node is running at {seed}, and that firewalls allow TCP and UDP to that address"
    if isinstance(error, PeerRefusedError):
        remedy = "give all nodes the same --cluster-key-file and --cluster-name"
    return SeedFailure(str(seed), reason, remedy)
