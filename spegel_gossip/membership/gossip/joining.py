"""Joins the cluster through seeds and cached member addresses.

A small JSON file in the state directory stores member addresses and the boot number, which must increase with
every restart. If the file is missing, damaged or unwritable, the node relies on its seeds and its clock.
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
from spegel_gossip.util.durable import StateFile

log = structlog.get_logger(__name__)

CACHE_FILE = "members.json"

MAX_CACHED_ADDRESSES = 256
"""Maximum number of cached member addresses. This is enough to rejoin a cluster of any size."""

MAX_CACHE_BYTES = 256 * 1024

SEEDS_INTERVAL = (15.0, 60.0)
"""Minimum and maximum seconds between seed lookups. Lookups continue after joining, to heal partitions."""

ISOLATED_SEEDS_INTERVAL = (1.0, 15.0)
"""Initial and maximum seconds between seed lookups while this node has no peers."""

CACHED_SEEDS = 16
"""Number of saved member addresses to try, in addition to the seeds, while this node has no peers."""

SAVE_DELAY = 2.0
"""Seconds between a membership change and saving the cache, so that a burst of joins causes one write."""

SAVE_INTERVAL = 30.0
"""Minimum seconds between writes of the member addresses to disk."""

ATTEMPTS_BEFORE_WARNING = 3
"""Number of join attempts before a warning is logged. Early failures are normal while other nodes start."""

FindSeeds = Callable[[], Awaitable[Sequence[Address]]]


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
            await trio.to_thread.run_sync(self.save_addresses, chosen, abandon_on_cancel=True)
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


async def run_joining(
    find_seeds: FindSeeds,
    join: Callable[[Sequence[Address]], None],
    is_alone: Callable[[], bool],
    cache: MemberCache,
    rng: random.Random,
    on_isolated: Callable[[], None] = lambda: None,
) -> None:
    """Look up the seeds and join through them periodically, until cancelled.

    While this node has no peers, cached member addresses are tried too. After several failed attempts,
    `on_isolated` is called on each further attempt.
    """
    shortest, longest = ISOLATED_SEEDS_INTERVAL
    backoff = shortest
    attempts = 0
    # A restarted node must not wait for DNS.
    cached = _sample(cache, rng)
    join(cached)
    while True:
        seeds = await find_seeds()
        attempts = attempts + 1 if is_alone() else 0
        if attempts >= ATTEMPTS_BEFORE_WARNING:
            on_isolated()
        join([*seeds, *cached] if is_alone() else seeds)
        # Resample, because the previous addresses may all be stale.
        cached = _sample(cache, rng)
        if is_alone():
            await trio.sleep(backoff * rng.uniform(0.75, 1.25))
            backoff = min(longest, 2 * backoff)
        else:
            backoff = shortest
            await trio.sleep(rng.uniform(*SEEDS_INTERVAL))


def _sample(cache: MemberCache, rng: random.Random) -> list[Address]:
    return rng.sample(cache.addresses, min(CACHED_SEEDS, len(cache.addresses)))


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
