"""Metrics of the directory and the swarm."""

from __future__ import annotations

from prometheus_client import Counter, Gauge, Histogram

LOOKUPS = Counter(
    "spegel_gossip_lookups",
    "Lookups by key type and outcome.",
    ["kind", "outcome"],
)
LOOKUP_SECONDS = Histogram(
    "spegel_gossip_lookup_seconds",
    "Duration of uncached lookups.",
    ["outcome"],
    # Buckets start at 0.25 ms, because an owner in the same rack responds in 0.5 ms.
    buckets=(0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.25, 0.5, 1.0),
)
HEDGES = Counter(
    "spegel_gossip_lookup_hedges",
    "Extra ring owners queried because the first was slow or its records may be incomplete.",
)
RECORDS = Gauge(
    "spegel_gossip_directory_records",
    "Directory records that this node stores as an owner, by kind.",
    ["kind"],
)
ADVERTISED = Gauge(
    "spegel_gossip_directory_advertised",
    "Keys that this node advertises as a holder.",
)
RING_MEMBERS = Gauge(
    "spegel_gossip_ring_members",
    "Members on the ring.",
)
RING_CHANGES = Counter(
    "spegel_gossip_ring_changes",
    "Ring updates. One update can add or remove many members.",
)
MISSES = Counter(
    "spegel_gossip_directory_misses",
    "Stale holder records that this node reported, or was reported for, by outcome.",
    ["outcome"],
)
RESYNCS = Counter(
    "spegel_gossip_directory_resyncs",
    "Resyncs requested because a member's summary differed from its records here.",
)
MOVED = Counter(
    "spegel_gossip_directory_records_moved",
    "Records sent to new owners after a ring change.",
)
PURGES = Counter(
    "spegel_gossip_tag_purges",
    "Tag purges seen, including this node's own.",
)
REFUSED = Counter(
    "spegel_gossip_directory_records_refused",
    "Records or advertisements dropped because a table was full: lookups miss some holders.",
)
BATCHES = Counter(
    "spegel_gossip_directory_streams",
    "Directory messages sent over TCP.",
    ["outcome"],
)

FETCHES = Counter(
    "spegel_gossip_lookup_fetches",
    "Owners' responses to this node's fetch requests, by verdict.",
    ["verdict"],
)

LEASES = Counter(
    "spegel_gossip_lookup_leases",
    "Lease and source decisions made as an owner, by type.",
    ["what"],
)

LEASES_HELD = Gauge(
    "spegel_gossip_lookup_leases_held",
    "Active leases that this node tracks as an owner.",
)

QUESTIONS_WAITING = Gauge(
    "spegel_gossip_lookup_fetches_waiting",
    "Pending requests for a source at this owner.",
)

YIELDS = Counter(
    "spegel_gossip_transfer_yields",
    "Responses ended early to free a containerd download slot for a registry fetch.",
)
