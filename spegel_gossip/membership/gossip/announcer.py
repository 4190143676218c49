"""The log lines about members: one for each change, and one for a storm."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import structlog
import trio

from spegel_gossip.membership.gossip.findings import CLOCK_TOLERANCE
from spegel_gossip.membership.gossip.seeking import SeedFailure
from spegel_gossip.membership.gossip.tcp_watch import TcpTrouble
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.events import (
    BootRaised,
    ClockDiffers,
    MemberDied,
    MemberJoined,
    MemberLeft,
    MemberRefuted,
    MembershipEvent,
    MemberSuspected,
    MemberUpdated,
    NameConflicted,
    NoteReceived,
    UdpBlocked,
)

log = structlog.get_logger(__name__)

GATHER_TIME = 1.0
"""Seconds for which changes are gathered when there were `MAX_SINGLE` of their sort."""

MAX_SINGLE = 5
"""Changes of one sort that get a line at once, before whatever follows from them; more share one."""

MAX_NAMED = 5
"""Members that a shared line names."""

MAX_GATHERED = 16_384

CLOCK_QUIET_TIME = 60.0
"""Seconds between two warnings about clocks: who is off itself finds another to be with every ping."""


@dataclass(slots=True)
class _Sort:
    """Changes that are told alike: the first few at once, and the rest of a storm in one line."""

    sentence: str
    say: Callable[..., object]
    most_single: int = MAX_SINGLE
    gather_time: float = GATHER_TIME
    _said: int = 0
    _gathered: dict[str, dict[str, object]] = field(default_factory=dict)
    _has_news: trio.Event = field(default_factory=trio.Event)

    def tell(self, name: str, **facts: object) -> None:
        self._has_news.set()
        if self._said < self.most_single:
            self._said += 1
            self.say(self.sentence, name=name, **facts)
        elif len(self._gathered) < MAX_GATHERED:
            self._gathered[name] = facts

    async def run(self) -> None:
        while True:
            await self._has_news.wait()
            await trio.sleep(self.gather_time)
            self._has_news = trio.Event()
            self._said = 0
            gathered, self._gathered = self._gathered, {}
            if len(gathered) <= self.most_single:
                for name, facts in gathered.items():
                    self.tell(name, **facts)
            else:
                first = list(gathered)[:MAX_NAMED]
                self.say("many members at once", change=self.sentence, count=len(gathered), first=first)


class Announcer:
    """Logs changes of the membership."""

    def __init__(self) -> None:
        self._joined = _Sort("member joined", log.info)
        self._died = _Sort("member died", log.info)
        self._left = _Sort("member left", log.info)
        self._clocks = _Sort(
            "the clock of a member is off from ours, which is allowed for: set both by NTP",
            log.warning,
            most_single=1,
            gather_time=CLOCK_QUIET_TIME,
        )
        self._unreached: dict[str, str] = {}

    def tell(self, event: MembershipEvent) -> None:
        """Take in an event, and log it at once unless there are many."""
        match event:
            case MemberJoined(member):
                self._joined.tell(member.name)
            case MemberDied(member):
                self._died.tell(member.name)
            case MemberLeft(member):
                self._left.tell(member.name)
            case ClockDiffers(member, seconds):
                if abs(seconds) >= CLOCK_TOLERANCE:
                    self._clocks.tell(member.name, ahead_s=round(seconds))
            case NameConflicted(name, address, boot):
                log.warning(
                    "another process lives under our name: give each node its own --node-name",
                    name=name,
                    address=str(address),
                    boot=boot,
                )
            case UdpBlocked(member):
                log.warning(
                    "a member answers over TCP only: UDP between it and this node is blocked, "
                    "open its peer port for UDP both ways",
                    name=member.name,
                    addresses=[str(address) for address in member.record.addresses],
                )
            case BootRaised(boot):
                log.warning("the clock went back since this node last ran; its boot was raised", boot=boot)
            case NoteReceived():
                pass  # every second one, and nothing about the membership
            case MemberSuspected(member, accuser):
                log.debug("member suspected", name=member.name, accuser=accuser)
            case MemberUpdated(member) | MemberRefuted(member):
                log.debug("member changed", name=member.name, change=type(event).__name__)

    def tell_blocked(self, trouble: TcpTrouble) -> None:
        """Warn of a live member that this node does not reach over TCP."""
        log.warning(
            "a member is alive and cannot be reached over TCP, so nothing is pulled from it",
            name=trouble.member,
            address=str(trouble.address),
            fault=trouble.fault.value,
            reason=trouble.reason,
            remedy=trouble.remedy(),
        )

    def tell_open(self, trouble: TcpTrouble) -> None:
        """Log that such a member answers again."""
        log.info("a member is reached over TCP again", name=trouble.member, address=str(trouble.address))

    def tell_unreached(self, failures: Sequence[SeedFailure]) -> None:
        """Warn that no seed is reached, and why, whenever the reasons change."""
        reasons = {one.seed: one.reason for one in failures[:MAX_NAMED]}
        if reasons and reasons != self._unreached:
            log.warning(
                "no seed is reached; going on alone, and trying again",
                seeds=reasons,
                remedy=failures[0].remedy,
            )
        self._unreached = reasons

    def tell_failure(self, peer: str, addresses: Sequence[Address], reason: str) -> None:
        """Log that a push-pull failed; while a seed is down that is every few seconds."""
        log.debug("push-pull failed", peer=peer, addresses=[str(one) for one in addresses], reason=reason)

    async def run(self) -> None:
        """Log what was gathered, for ever."""
        async with trio.open_nursery() as nursery:
            for sort in (self._joined, self._died, self._left, self._clocks):
                nursery.start_soon(sort.run)
