"""Prometheus metrics for cluster membership, collected on each scrape."""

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

_COUNTER_HELP = {
    "datagrams_sent": "Membership datagrams sent.",
    "datagram_bytes_sent": "Payload bytes of the membership datagrams sent.",
    "datagrams_received": "Membership datagrams received.",
    "datagrams_malformed": "Received membership datagrams that could not be decoded.",
    "claims_sent": "Membership changes sent from the gossip queue, including retransmissions.",
    "claims_accepted": "Updates about other members that were applied to the member table.",
    "probes": "Failure detection probes started.",
    "probes_acked": "Probes that the target acknowledged directly over UDP.",
    "probes_acked_by_relay": "Probes that the target acknowledged through another member.",
    "probes_acked_by_tcp": "Probes that the target acknowledged over the TCP fallback.",
    "probes_failed": "Probes that got no response, which made this node suspect the target of failure.",
    "indirect_probes": "Requests sent to other members to ping an unresponsive target.",
    "relayed_pings": "Pings sent on behalf of other members.",
    "relays_refused": "Times that this node refused to relay a ping, because too many pings were pending.",
    "missed_nacks": "Times that a member did not reply when asked to ping an unresponsive target.",
    "tcp_pings": "Pings sent over TCP after a UDP ping timed out.",
    "tcp_pings_answered": "Pings over TCP that got a response.",
    "ex_member_probes": "Pings sent to dead members to detect a healed partition.",
    "suspicions": "Times that a member became suspected of having failed.",
    "confirmations": "Times that an already suspected member was also reported as suspect by another member.",
    "refutations": "Times that this node corrected a wrong report about itself, such as that it had failed.",
    "deaths_declared": "Unresponsive members that this node declared dead after a timeout.",
    "name_conflicts": "Other processes found to be using this node's name.",
    "members_refused": "New members rejected because the member table was full.",
    "push_pulls": "Member table exchanges (push-pulls) that this node started.",
    "push_pulls_failed": "Member table exchanges that this node started and that failed.",
    "push_pulls_answered": "Member table exchanges that this node served for peers.",
    "late_wakes": "Times that the mirror stalled for longer than the interval at which it pings peers.",
}
"""The help text for each field of `SwimCounters`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStatus:
    """A snapshot of the membership."""

    members: Sequence[MemberDetail]
    """All members, including this node and members that died or left, unless discovery has dropped them."""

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
        count = Counter(detail.member.state for detail in status.members)
        states = {state.name.lower(): count[state] for state in MemberState}
        yield _gauge("spegel_gossip_members", "Members by state, including this node.", "state", states)
        udp_blocked = sum(detail.is_udp_blocked for detail in status.members)
        yield _gauge(
            "spegel_gossip_members_blocked",
            "Live members that are unreachable from this node, by protocol.",
            "protocol",
            {"tcp": status.tcp_blocked, "udp": udp_blocked},
        )
        dead = died(status.members)
        dead.sort(key=lambda detail: detail.state_age)
        yield _gauge(
            "spegel_gossip_member_dead_seconds",
            "Seconds since each dead member was declared dead. Only the ten most recent deaths are listed.",
            "member",
            {detail.member.name: detail.state_age for detail in dead[:MAX_DEAD_NAMED]},
        )
        yield GaugeMetricFamily(
            "spegel_gossip_swim_local_health",
            "This node's estimate of its own health (the Lifeguard score): 0 is healthy, 7 is overloaded.",
            value=status.local_health,
        )
        yield GaugeMetricFamily(
            "spegel_gossip_swim_queue_length",
            "Membership changes waiting to be gossiped to other members.",
            value=status.queue_length,
        )
        yield GaugeMetricFamily(
            "spegel_gossip_swim_streams",
            "Outgoing membership table exchanges (push-pulls) and TCP pings in progress.",
            value=status.streams_open,
        )
        for field in fields(status.counters):
            yield CounterMetricFamily(
                f"spegel_gossip_swim_{field.name}",
                _COUNTER_HELP[field.name],
                value=getattr(status.counters, field.name),
            )


def _gauge(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, help_text, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family
