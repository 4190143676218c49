"""Membership as metrics, read from the driver whenever they are asked for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from spegel_gossip.membership.gossip.findings import died
from spegel_gossip.swim.introspection import MemberDetail, SwimCounters
from spegel_gossip.swim.member import MemberState

MAX_DEAD_NAMED = 10
"""Dead members with a metric of their own: a whole zone that fails must not flood the monitoring."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatus:
    """How membership stands at one moment."""

    members: Sequence[MemberDetail]
    """Ourselves and the ex-members included."""

    tcp_blocked: int
    """Live members that this node does not reach over TCP."""

    local_health: int
    queue_length: int
    streams_open: int
    counters: SwimCounters


class GossipCollector(Collector):
    """Exports the membership's numbers."""

    def __init__(self, read: Callable[[], GossipStatus]) -> None:
        self._read = read

    def describe(self) -> list[Metric]:
        """Return nothing: the registry then does not ask before the node runs."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Yield all families."""
        status = self._read()
        count = Counter(one.member.state for one in status.members)
        states = {state.name.lower(): count[state] for state in MemberState}
        yield _gauge("spegel_gossip_members", "Members by state, this one included.", "state", states)
        udp_blocked = sum(one.is_udp_blocked for one in status.members)
        yield _gauge(
            "spegel_gossip_members_blocked",
            "Live members that this node does not reach over a protocol.",
            "protocol",
            {"tcp": status.tcp_blocked, "udp": udp_blocked},
        )
        dead = died(status.members)
        dead.sort(key=lambda one: one.state_age)
        yield _gauge(
            "spegel_gossip_member_dead_seconds",
            "Seconds since a member died that did not come back; of many, the latest few.",
            "member",
            {one.member.name: one.state_age for one in dead[:MAX_DEAD_NAMED]},
        )
        for name, words, value in (
            (
                "spegel_gossip_swim_local_health",
                "Lifeguard's local health score: 0 is well, 7 is a node that cannot keep up.",
                status.local_health,
            ),
            ("spegel_gossip_swim_queue_length", "Claims that wait to be disseminated.", status.queue_length),
            ("spegel_gossip_swim_streams", "Push-pulls and TCP pings under way.", status.streams_open),
        ):
            yield GaugeMetricFamily(name, words, value=value)
        for field in fields(status.counters):
            words = field.name.replace("_", " ")
            yield CounterMetricFamily(
                f"spegel_gossip_swim_{field.name}",
                f"SWIM: {words}, since this process began.",
                value=getattr(status.counters, field.name),
            )


def _gauge(name: str, words: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, words, labels=[label])
    for one, value in values.items():
        family.add_metric([one], value)
    return family
