"""Seeds: what a source of them is, names that resolve to them, and all sources as one."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Protocol

import structlog
import trio
from prometheus_client import Counter, Gauge

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.swim.address import Address

SEEDS = Gauge("spegel_gossip_discovery_seeds", "Seed addresses found when last looked for.")
FAILURES = Counter("spegel_gossip_discovery_failures", "Times that a source of seeds gave no answer.")

log = structlog.get_logger(__name__)

FIRST_TIMEOUT = 2.0
"""Seconds for a source at first: one that hangs must not keep the others' seeds from being joined."""

LONGEST_TIMEOUT = 20.0
"""What the time for a source grows to, doubled each time that it ran out. A resolver whose first
server drops packets answers after 5 s (resolv.conf(5)), and after that much it is waited for."""


class DiscoveryError(SpegelGossipError):
    """A source could not say where seeds are; asking again later may help."""


class SeedSource(Protocol):
    """Knows where members may be found: a list of names, a DNS name, an API.

    Anything that can list addresses fits; one class each, put together by `Seeds`.
    """

    @property
    def name(self) -> str:
        """What to call it in logs: the flag and its value."""

    async def find(self) -> Sequence[Address]:
        """Return the addresses as they are now; none is an answer too.

        Raises:
            DiscoveryError: it could not be asked.
        """


@dataclass(frozen=True, slots=True)
class SeedName:
    """A host, as an IP address or a name, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


async def resolve(seed: SeedName) -> list[Address]:
    """Return all addresses of a name, of both families; the resolver runs in a thread.

    Raises:
        DiscoveryError: the name does not resolve now.
    """
    try:
        found = await trio.socket.getaddrinfo(seed.host, seed.port, type=socket.SOCK_DGRAM)
        addresses = [Address.make(str(info[4][0]), seed.port) for info in found]
    except OSError as exc:
        raise DiscoveryError(f"{seed.host} does not resolve ({exc.strerror or exc})") from exc
    except (UnicodeError, ConfigError) as exc:
        raise DiscoveryError(f"{seed.host} does not resolve ({exc})") from exc
    return list(dict.fromkeys(addresses))


class NamedSeeds:
    """All addresses of one name, on one port: a `--seed`, or the headless service of `--seed-dns`.

    Such a service has `publishNotReadyAddresses`: a node must find the others before it is ready.
    """

    def __init__(self, flag: str, host: str, port: int) -> None:
        """Take what an operator gave, and by which flag."""
        self._flag = flag
        self._seed = SeedName(host, port)

    @property
    def name(self) -> str:
        """The flag and its value."""
        return f"{self._flag} {self._seed}"

    async def find(self) -> Sequence[Address]:
        """Resolve it, anew each time.

        Raises:
            DiscoveryError: the name does not resolve now.
        """
        return await resolve(self._seed)


class Seeds:
    """Asks all sources at once. No failure is fatal: a node alone is a whole cluster."""

    def __init__(self, sources: Sequence[SeedSource]) -> None:
        self._sources = tuple(sources)
        self._failures: dict[str, str] = {}
        self._timeouts = dict.fromkeys((source.name for source in self._sources), FIRST_TIMEOUT)

    @property
    def failures(self) -> dict[str, str]:
        """What went wrong when last asked, by source."""
        return dict(self._failures)

    async def __call__(self, *, within: float = inf) -> Sequence[Address]:
        """Return what the sources know now, without repetition, in the order of the sources.

        Args:
            within: seconds after which those that have not answered are left out; it says
                nothing about them, for the patience with a source is its own
        """
        found: dict[str, Sequence[Address]] = {}
        with trio.move_on_after(within):
            async with trio.open_nursery() as nursery:
                for source in self._sources:
                    nursery.start_soon(self._ask, source, found)
        addresses = [one for source in self._sources for one in found.get(source.name, ())]
        unique = tuple(dict.fromkeys(addresses))
        SEEDS.set(len(unique))
        return unique

    async def _ask(self, source: SeedSource, found: dict[str, Sequence[Address]]) -> None:
        timeout = self._timeouts[source.name]
        problem = ""
        with trio.move_on_after(timeout) as scope:
            try:
                found[source.name] = await source.find()
            except DiscoveryError as exc:
                problem = str(exc)
        if scope.cancelled_caught:
            problem = f"no answer within {timeout:g} s"
            self._timeouts[source.name] = min(2 * timeout, LONGEST_TIMEOUT)
        if problem:
            FAILURES.inc()
        self._note(source.name, problem)

    def _note(self, name: str, problem: str) -> None:
        """Remember how it went; log a change, since seeds are looked for for as long as we run."""
        was_failing = name in self._failures
        if problem:
            self._failures[name] = problem
            if not was_failing:
                log.warning("seeds not found, trying again", source=name, problem=problem)
        elif was_failing:
            del self._failures[name]
            log.info("seeds found again", source=name)
