"""Looks for other members, through seeds and through what is remembered, and says why it fails.

What a restart leaves is one small JSON file in the state directory, replaced whole: our
last boot, and where members were. It is a convenience: a file that is missing, damaged or
cannot be written costs a warning, and the node goes on with its clock and its seeds.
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
"""Of any cluster that many are more than enough to find it again."""

MAX_MEMORY_BYTES = 256 * 1024

SEEDS_INTERVAL = (15.0, 60.0)
"""Seconds between two looks for seeds, at random, for ever: two halves always find each other."""

LONELY_SEEDS_INTERVAL = (1.0, 15.0)
"""The same while nobody was found: from the first, doubled each time, to the second."""

REMEMBERED_SEEDS = 16
"""Remembered addresses that are tried beside the seeds while we are alone."""

REMEMBER_DELAY = 2.0
"""Seconds after a change until it is written, so that a join of many is one write."""

REMEMBER_INTERVAL = 30.0
"""Least seconds between two writes of the remembered members."""

LOOKS_BEFORE_A_WORD = 3
"""Looks for seeds while alone until failures are logged: nodes that start together are not all up at once."""

FindSeeds = Callable[[], Awaitable[Sequence[Address]]]


class MemberMemory:
    """The remembered boot and addresses, and their file."""

    def __init__(self, state_dir: Path) -> None:
        """Read the file, if there is one."""
        self._file = Memory(
            state_dir / MEMORY_FILE,
            max_bytes=MAX_MEMORY_BYTES,
            loss="after a restart this node needs its seeds to find the others",
        )
        # The loop writes a boot and a thread the addresses, through the same temporary file.
        self._writing = threading.Lock()
        self._has_changed = trio.Event()
        self.boot, self.addresses = self._file.read(_parse_untrusted) or (0, ())

    def next_boot(self, now: float) -> int:
        """Return the number of the life that begins at `now`, in unix seconds; it is remembered before."""
        self.remember_boot(max(round(now * 1000), self.boot + 1))
        return self.boot

    def remember_boot(self, boot: int) -> None:
        """Keep a boot, so that the next life's is higher even if the clock goes back."""
        self.boot = boot
        self._write()

    def remember(self, addresses: Sequence[Address]) -> None:
        """Keep addresses of members; blocks for the disk, so call it from a thread."""
        self.addresses = tuple(addresses[:MAX_REMEMBERED])
        self._write()

    def changed(self) -> None:
        """Note that members came or went."""
        self._has_changed.set()

    async def run(self, addresses: Callable[[], Sequence[Address]], rng: random.Random) -> None:
        """Keep the members' addresses, in a thread and for ever, some time after they changed."""
        while True:
            await self._has_changed.wait()
            await trio.sleep(REMEMBER_DELAY)
            self._has_changed = trio.Event()
            known = addresses()
            if not known:
                continue  # those we knew last are better than none
            chosen = rng.sample(known, min(MAX_REMEMBERED, len(known)))
            await trio.to_thread.run_sync(self.remember, chosen)
            await trio.sleep(REMEMBER_INTERVAL)

    def _write(self) -> None:
        with self._writing:
            # Read in here: who writes last writes what is newest of both.
            content = {"boot": self.boot, "addresses": [[one.host, one.port] for one in self.addresses]}
            self._file.write(json.dumps(content).encode())


def _parse_untrusted(data: bytes) -> tuple[int, tuple[Address, ...]]:
    """Return boot and addresses.

    Raises:
        ValueError: the file is not one of ours, or damaged.
    """
    try:
        content = json.loads(data)
        boot = content["boot"]
        addresses = tuple(Address.make(host, port) for host, port in content["addresses"][:MAX_REMEMBERED])
    except (KeyError, TypeError, AttributeError, RecursionError, ConfigError) as exc:
        raise ValueError(f"not a file of remembered members: {exc!r}") from exc
    if not isinstance(boot, int) or not 0 <= boot < INCARNATION_LIMIT - 1:
        raise ValueError("not a file of remembered members: its boot is no boot")
    return boot, addresses


async def run_seeking(
    find_seeds: FindSeeds,
    join: Callable[[Sequence[Address]], None],
    is_alone: Callable[[], bool],
    memory: MemberMemory,
    rng: random.Random,
    explain: Callable[[], None] = lambda: None,
) -> None:
    """Look for seeds for ever and have them joined; while alone, remembered members too.

    `explain` is called with each look while nobody was reached for some time.
    """
    shortest, longest = LONELY_SEEDS_INTERVAL
    lonely_interval = shortest
    lonely_looks = 0
    # At once: a node that restarts must not wait for a name server.
    remembered = _drawn(memory, rng)
    join(remembered)
    while True:
        seeds = await find_seeds()
        lonely_looks = lonely_looks + 1 if is_alone() else 0
        if lonely_looks >= LOOKS_BEFORE_A_WORD:
            explain()
        join([*seeds, *remembered] if is_alone() else seeds)
        # Others next time: those of the first may be the ones that are gone.
        remembered = _drawn(memory, rng)
        if is_alone():
            await trio.sleep(lonely_interval * rng.uniform(0.75, 1.25))
            lonely_interval = min(longest, 2 * lonely_interval)
        else:
            lonely_interval = shortest
            await trio.sleep(rng.uniform(*SEEDS_INTERVAL))


def _drawn(memory: MemberMemory, rng: random.Random) -> list[Address]:
    return rng.sample(memory.addresses, min(REMEMBERED_SEEDS, len(memory.addresses)))


@dataclass(frozen=True, slots=True)
class SeedFailure:
    """Why a seed was not reached, and what to do."""

    seed: str
    """Its address, or the setting that should say it."""

    reason: str
    remedy: str


def seed_failure(seed: Address, error: Exception) -> SeedFailure:
    """Return why a seed did not answer."""
    reason = (error.reason if isinstance(error, WireError) else str(error)).removeprefix(f"{seed}: ")
    remedy = f"start the node at {seed}, and open TCP and UDP to it"
    if isinstance(error, PeerRefusedError):
        remedy = "give all nodes the same --cluster-key-file and --cluster-name"
    return SeedFailure(str(seed), reason, remedy)
