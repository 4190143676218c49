"""Joins the cluster through seeds and cached member addresses.

A small JSON file in the state directory keeps the last boot number and member addresses across restarts. If
it is missing, damaged or unwritable, the node warns and relies on its clock and seeds.
"""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.wire.response import PeerRefusedError, WireError
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import INCARNATION_LIMIT
from spegel_gossip.util.durable import Memory

log = structlog.get_logger(__name__)

MEMORY_FILE = "members.json"

MAX_REMEMBERED = 256
"""Cached addresses. This is enough to rejoin a cluster of any size."""

MAX_MEMORY_BYTES = 256 * 1024

SEEDS_INTERVAL = (15.0, 60.0)
"""Range of seconds between seed lookups. They never stop, so a partitioned cluster always merges again."""

ISOLATED_SEEDS_INTERVAL = (1.0, 15.0)
"""First and longest backoff between seed lookups while this node is alone."""

REMEMBERED_SEEDS = 16
"""Cached addresses that are tried along with the seeds while this node is alone."""

REMEMBER_DELAY = 2.0
"""Seconds from a change to the write, so that a burst of joins causes one write."""

REMEMBER_INTERVAL = 30.0
"""Minimum seconds between writes of the cache."""

ATTEMPTS_BEFORE_WARNING = 3
"""Failed attempts before a warning. Nodes that start together do not come up at the same moment."""

FindSeeds = Callable[[], Awaitable[Sequence[Address]]]


class MemberCache:
    """The boot number and member addresses, persisted across restarts."""

    def __init__(self, state_dir: Path) -> None:
        self._file = Memory(
            state_dir / MEMORY_FILE,
            max_bytes=MAX_MEMORY_BYTES,
            loss="after a restart this node needs its seeds to find the others",
        )
        # The event loop and a worker thread write through the same temporary file.
        self._writing = threading.Lock()
        self._has_changed = trio.Event()
        self.boot, self.addresses = self._file.read(_parse_untrusted) or (0, ())

    def next_boot(self, now: float) -> int:
        """Persist and return the boot number for a start at `now`, in Unix seconds."""
        self.remember_boot(max(round(now * 1000), self.boot + 1))
        return self.boot

    def remember_boot(self, boot: int) -> None:
        """Persist a boot number, so that the next one is higher even if the clock moves backwards."""
        self.boot = boot
        self._write()

    def remember(self, addresses: Sequence[Address]) -> None:
        """Persist member addresses. Blocks."""
        self.addresses = tuple(addresses[:MAX_REMEMBERED])
        self._write()

    def changed(self) -> None:
        """Schedule a write after a membership change."""
        self._has_changed.set()

    async def run(self, addresses: Callable[[], Sequence[Address]], rng: random.Random) -> None:
        """Save a sample of the members' addresses after each change, until cancelled."""
        while True:
            await self._has_changed.wait()
            await trio.sleep(REMEMBER_DELAY)
            self._has_changed = trio.Event()
            known = addresses()
            if not known:
                continue  # stale addresses are better than none
            chosen = rng.sample(known, min(MAX_REMEMBERED, len(known)))
            await trio.to_thread.run_sync(self.remember, chosen)
            await trio.sleep(REMEMBER_INTERVAL)

    def _write(self) -> None:
        with self._writing:
            # Read under the lock, so that the last writer saves the newest values.
            content = {"boot": self.boot, "addresses": [[one.host, one.port] for one in self.addresses]}
            self._file.write(json.dumps(content).encode())


def _parse_untrusted(data: bytes) -> tuple[int, tuple[Address, ...]]:
    """Return the boot number and addresses.

    Raises:
        ValueError: the file is malformed.
    """
    try:
        content = json.loads(data)
        boot = content["boot"]
        addresses = tuple(Address.make(host, port) for host, port in content["addresses"][:MAX_REMEMBERED])
    except (KeyError, TypeError, AttributeError, RecursionError, ConfigError) as exc:
        raise ValueError(f"invalid member cache: {exc!r}") from exc
    if not isinstance(boot, int) or not 0 <= boot < INCARNATION_LIMIT - 1:
        raise ValueError("members.json has an invalid restart counter")
    return boot, addresses


async def run_joining(
    find_seeds: FindSeeds,
    join: Callable[[Sequence[Address]], None],
    is_alone: Callable[[], bool],
    memory: MemberCache,
    rng: random.Random,
    on_isolated: Callable[[], None] = lambda: None,
) -> None:
    """Join the seeds periodically, and the cached addresses too while this node is alone.

    `on_isolated` is called on each attempt once several have failed.
    """
    shortest, longest = ISOLATED_SEEDS_INTERVAL
    backoff = shortest
    attempts = 0
    # A restarted node must not wait for DNS.
    remembered = _sample(memory, rng)
    join(remembered)
    while True:
        seeds = await find_seeds()
        attempts = attempts + 1 if is_alone() else 0
        if attempts >= ATTEMPTS_BEFORE_WARNING:
            on_isolated()
        join([*seeds, *remembered] if is_alone() else seeds)
        # Resample, because the previous addresses may all be stale.
        remembered = _sample(memory, rng)
        if is_alone():
            await trio.sleep(backoff * rng.uniform(0.75, 1.25))
            backoff = min(longest, 2 * backoff)
        else:
            backoff = shortest
            await trio.sleep(rng.uniform(*SEEDS_INTERVAL))


def _sample(memory: MemberCache, rng: random.Random) -> list[Address]:
    return rng.sample(memory.addresses, min(REMEMBERED_SEEDS, len(memory.addresses)))


@dataclass(frozen=True, slots=True)
class SeedFailure:
    """Why a seed could not be reached, and what to do."""

    seed: str
    """Its address, or the setting that failed to provide one."""

    reason: str
    remedy: str


def seed_failure(seed: Address, error: Exception) -> SeedFailure:
    reason = (error.reason if isinstance(error, WireError) else str(error)).removeprefix(f"{seed}: ")
    remedy = f"start the node at {seed}, and open TCP and UDP to it"
    if isinstance(error, PeerRefusedError):
        remedy = "give all nodes the same --cluster-key-file and --cluster-name"
    return SeedFailure(str(seed), reason, remedy)
