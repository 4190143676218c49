"""Prometheus metrics for content lookups and download coordination."""

from prometheus_client import Counter, Gauge, Histogram

from spegel_gossip.util.series import start_at_zero

LOOKUPS = Counter(
    "spegel_gossip_lookups",
    "Lookups of which nodes have a digest or tag.",
    ["kind", "outcome"],
)
LOOKUP_SECONDS = Histogram(
    "spegel_gossip_lookup_seconds",
    "Seconds taken to look up which nodes have a digest or tag.",
    ["outcome"],
    # Buckets start at 0.25 ms, because an owner in the same rack responds in 0.5 ms.
    buckets=(0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.25, 0.5, 1.0),
)
HEDGES = Counter(
    "spegel_gossip_lookup_hedges",
    "Extra lookup requests sent because the first node queried was slow or gave an inconclusive response.",
)
RECORDS = Gauge(
    "spegel_gossip_directory_records",
    "Directory records stored on this node. Each says that a node has a digest or tag (`complete`), or no "
    "longer has it (`withdrawn`).",
    ["kind"],
)
ADVERTISED = Gauge(
    "spegel_gossip_directory_advertised",
    "Directory records that this node publishes about its own content.",
)
RING_MEMBERS = Gauge(
    "spegel_gossip_ring_members",
    "Cluster members in this node's consistent-hash ring.",
)
RING_CHANGES = Counter(
    "spegel_gossip_ring_changes",
    "Updates of the consistent-hash ring. One update can add or remove many members.",
)
RESYNCS = Counter(
    "spegel_gossip_directory_resyncs",
    "Times that this node asked a peer to resend directory records, because a checksum showed that the "
    "two nodes' copies differed.",
)
MOVED = Counter(
    "spegel_gossip_directory_records_moved",
    "Directory records that this node resent to other nodes because the hash ring changed.",
)
PURGES = Counter(
    "spegel_gossip_tag_purges",
    "Times that the command `spegel-gossip purge`, run on any node, made this node forget a tag's digest.",
)
REFUSED = Counter(
    "spegel_gossip_directory_records_refused",
    "Directory records dropped because this node reached its limit on records. Lookups may then miss nodes "
    "that have the content.",
)
FACTS_EVICTED = Counter(
    "spegel_gossip_facts_evicted",
    "Entries evicted from this node's cache of metadata about deleted images, such as a tag's last digest.",
)
BATCHES = Counter(
    "spegel_gossip_directory_streams",
    "Directory messages sent to peers over TCP instead of UDP, by outcome.",
    ["outcome"],
)
start_at_zero(BATCHES, outcome=("answered", "refused", "failed"))
