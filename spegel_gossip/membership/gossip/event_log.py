"""Logs membership changes, summarising bursts in one line."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import structlog
import trio

from spegel_gossip.membership.gossip.findings import CLOCK_TOLERANCE
from spegel_gossip.membership.gossip.joining import SeedFailure
from spegel_gossip.membership.gossip.tcp_watch import TcpFailure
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

BATCH_INTERVAL = 1.0
"""Seconds for which membership changes of one kind are collected into a summary line."""

MAX_SINGLE = 5
"""Number of membership changes of one kind that get their own log line before the rest are batched.

These lines are written immediately, so that they precede the log lines about the change's effects.
"""

MAX_NAMED = 5
"""Maximum number of members named in a summary line."""

MAX_BATCHED = 16_384

CLOCK_WARNING_INTERVAL = 60.0
"""Minimum seconds between clock skew warnings. If the local clock is wrong, every peer would cause one."""


@dataclass(slots=True)
class _BurstLog:
    """Logs the first few changes of one kind immediately, and summarises the rest of a burst."""

    message: str
    write: Callable[..., object]
    max_single: int = MAX_SINGLE
    batch_interval: float = BATCH_INTERVAL
    _logged: int = 0
    _batch: dict[str, dict[str, object]] = field(default_factory=dict)
    _has_changes: trio.Event = field(default_factory=trio.Event)

    def record(self, name: str, **fields: object) -> None:
        self._has_changes.set()
        if self._logged < self.max_single:
            self._logged += 1
            self.write(self.message, name=name, **fields)
        elif len(self._batch) < MAX_BATCHED:
            self._batch[name] = fields

    async def run(self) -> None:
        while True:
            await self._has_changes.wait()
            await trio.sleep(self.batch_interval)
            self._has_changes = trio.Event()
            self._logged = 0
            batch, self._batch = self._batch, {}
            if len(batch) <= self.max_single:
                for name, fields in batch.items():
                    self.record(name, **fields)
            else:
                first = list(batch)[:MAX_NAMED]
                self.write(
                    "many members changed at once; listing only the first few",
                    change=self.message,
                    count=len(batch),
                    first=first,
                )


class EventLog:
    def __init__(self) -> None:
        self._joined = _BurstLog("member joined", log.info)
        self._died = _BurstLog("member died", log.info)
        self._left = _BurstLog("member left", log.info)
        self._clocks = _BurstLog(
            "compensating for clock skew with a member; synchronise both clocks with NTP",
            log.warning,
            max_single=1,
            batch_interval=CLOCK_WARNING_INTERVAL,
        )
        self._unreached: dict[str, str] = {}

    def record(self, event: MembershipEvent) -> None:
        match event:
            case MemberJoined(member):
                self._joined.record(member.name)
            case MemberDied(member):
                self._died.record(member.name)
            case MemberLeft(member):
                self._left.record(member.name)
            case ClockDiffers(member, seconds):
                if abs(seconds) >= CLOCK_TOLERANCE:
                    self._clocks.record(member.name, ahead_s=round(seconds))
            case NameConflicted(name, address, boot):
                log.warning(
                    "another process uses this node's name; give each node a unique --node-name",
                    name=name,
                    address=str(address),
                    boot=boot,
                )
            case UdpBlocked(member):
                log.warning(
                    "member responds over TCP only; open its peer port for UDP in both directions",
                    name=member.name,
                    addresses=[str(address) for address in member.record.addresses],
                )
            case BootRaised(boot):
                log.warning(
                    "this node seems to have started before its previous run, so it announces a later start "
                    "time to its peers; check whether the system clock was set back",
                    boot=boot,
                )
            case NoteReceived():
                pass  # frequent, and unrelated to membership
            case MemberSuspected(member, accuser):
                log.debug(
                    "member did not respond to a probe and is suspected of having failed",
                    name=member.name,
                    accuser=accuser,
                )
            case MemberUpdated(member) | MemberRefuted(member):
                log.debug(
                    "member updated its details or denied a report that it had failed",
                    name=member.name,
                    change=type(event).__name__,
                )

    def tcp_blocked(self, failure: TcpFailure) -> None:
        log.warning(
            "member is alive but unreachable over TCP; not pulling from it",
            name=failure.member,
            address=str(failure.address),
            fault=failure.fault.value,
            reason=failure.reason,
            remedy=failure.remedy(),
        )

    def tcp_recovered(self, failure: TcpFailure) -> None:
        log.info("member is reachable over TCP again", name=failure.member, address=str(failure.address))

    def seeds_unreachable(self, failures: Sequence[SeedFailure]) -> None:
        """Warn that no seed is reachable. The warning is repeated only if the errors change."""
        reasons = {failure.seed: failure.reason for failure in failures[:MAX_NAMED]}
        if reasons and reasons != self._unreached:
            log.warning(
                "no seed is reachable; running alone and retrying",
                seeds=reasons,
                remedy=failures[0].remedy,
            )
        self._unreached = reasons

    async def run(self) -> None:
        """Write the batched log lines periodically, until cancelled."""
        async with trio.open_nursery() as nursery:
            for kind in (self._joined, self._died, self._left, self._clocks):
                nursery.start_soon(kind.run)
