"""Membership metrics, read from the driver on each scrape."""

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
"""Maximum number of dead members with their own time series. This bounds cardinality if a zone fails."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatus:
    """A snapshot of the membership."""

    members: Sequence[MemberDetail]
    """All members, including this node and members that died or left."""

    tcp_blocked: int
    """Number of live members that are unreachable over TCP."""

    local_health: int
    queue_length: int
    streams_open: int
    counters: SwimCounters


class GossipCollector(Collector):
    def __init__(self, read: Callable[[], GossipStatus]) -> None:
        self._read = read

    def describe(self) -> list[Metric]:
        """Return nothing, so that registration does not trigger a collection before the node runs."""
        return []

    def collect(self) -> Iterator[Metric]:
        status = self._read()
        count = Counter(one.member.state for one in status.members)
        states = {state.name.lower(): count[state] for state in MemberState}
        yield _gauge("spegel_gossip_members", "Members by state, including this node.", "state", states)
        udp_blocked = sum(one.is_udp_blocked for one in status.members)
        yield _gauge(
            "spegel_gossip_members_blocked",
            "Live members that are unreachable from this node, by protocol.",
            "protocol",
            {"tcp": status.tcp_blocked, "udp": udp_blocked},
        )
        dead = died(status.members)
        dead.sort(key=lambda one: one.state_age)
        yield _gauge(
            "spegel_gossip_member_dead_seconds",
            "Seconds since a member died, for the ten most recent failures.",
            "member",
            {one.member.name: one.state_age for one in dead[:MAX_DEAD_NAMED]},
        )
        for name, words, value in (
            (
                "spegel_gossip_swim_local_health",
                "Lifeguard local health score: 0 is healthy, 7 is overloaded.",
                status.local_health,
            ),
            (
                "spegel_gossip_swim_queue_length",
                "Membership changes waiting to be gossiped to other members.",
                status.queue_length,
            ),
            (
                "spegel_gossip_swim_streams",
                "Outgoing membership table exchanges (push-pulls) and TCP pings in progress.",
                status.streams_open,
            ),
        ):
            yield GaugeMetricFamily(name, words, value=value)
        for field in fields(status.counters):
            words = field.name.replace("_", " ")
            yield CounterMetricFamily(
                f"spegel_gossip_swim_{field.name}",
                f"SWIM: {words} since startup.",
                value=getattr(status.counters, field.name),
            )


def _gauge(name: str, words: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, words, labels=[label])
    for one, value in values.items():
        family.add_metric([one], value)
    return family
