"""Prometheus metrics for blob transfers.

Each label has a limited set of values, so that peers cannot create an unlimited number of time series.
"""

from __future__ import annotations

from prometheus_client import Counter, Gauge, Histogram

BYTES = Counter(
    "spegel_gossip_transfer_bytes",
    "Bytes of blobs and manifests transferred between this node and its peers, by direction and source.",
    ["direction", "source"],
)

ARRIVED_BYTES = Counter(
    "spegel_gossip_transfer_arrived_bytes",
    "Bytes of blobs and manifests that this node pulled, by origin "
    "(the registry, a peer with a complete copy, or a peer with a partial copy).",
    ["origin"],
)

# Create the series now, or Prometheus would miss a new node's first image.
for _origin in ("upstream", "complete", "partial"):
    ARRIVED_BYTES.labels(_origin)

ZONE_BYTES = Counter(
    "spegel_gossip_transfer_zone_bytes",
    "Bytes of blobs and manifests that this node received, by the sender's zone and this node's zone.",
    ["source_zone", "zone"],
)

IN_FLIGHT = Gauge(
    "spegel_gossip_transfer_in_flight",
    "Blobs that are being sent to or received from other nodes now.",
    ["direction"],
)

FIRST_BYTE_SECONDS = Histogram(
    "spegel_gossip_transfer_first_byte_seconds",
    "Time to the first byte from a peer, including the lookup and failed attempts.",
    ["kind"],
    buckets=(0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1, 2, 5, 10, 20),
)

SOURCE_SWITCHES = Counter(
    "spegel_gossip_transfer_source_switches",
    "Times that a download stopped using a peer before it had the whole blob, by reason.",
    ["reason"],
)

MISSES = Counter(
    "spegel_gossip_directory_misses",
    "Times that a peer returned 404 for a blob that this node expected it to have.",
    ["outcome"],
).labels("reported")

UPLOADS = Counter(
    "spegel_gossip_transfer_uploads",
    "Blob and manifest requests from peers, by outcome.",
    ["outcome"],
)

# Kept because dashboards made for the first release may use this metric (docs/reference/compatibility.md).
Counter("spegel_gossip_transfer_hedges", "Unused and always 0. Kept for existing dashboards.")

HELD = Gauge(
    "spegel_gossip_transfer_requests_held",
    "Blob and manifest requests that are waiting for their first byte.",
)

BANS = Counter(
    "spegel_gossip_transfer_bans",
    "Times that a peer was banned for sending part of a blob that failed verification.",
)

RECEIVED_BYTES = BYTES.labels("received", "peer")

FETCHES = Counter(
    "spegel_gossip_lookup_fetches",
    "Responses that told this node where to download a blob from, by verdict.",
    ["verdict"],
)

LEASES = Counter(
    "spegel_gossip_lookup_leases",
    "Events in the downloads that this node coordinates, by type. For example, it permits a node to fetch a "
    "blob from the registry, or sends that node to a peer.",
    ["what"],
)

LEASES_HELD = Gauge(
    "spegel_gossip_lookup_leases_held",
    "Active leases that this node tracks. A lease permits one node to download a blob from the registry.",
)

REQUESTS_WAITING = Gauge(
    "spegel_gossip_lookup_fetches_waiting",
    "Blob download requests that are waiting for this node to assign them a source.",
)

PULL_TRANSITIONS = Counter(
    "spegel_gossip_transfer_pull_transitions",
    "Decisions about whether a pull downloads from peers or from the registry, by reason.",
    ["reason"],
)

YIELDS = Counter(
    "spegel_gossip_transfer_yields",
    "Blob responses ended early so that containerd could start a more urgent download from the registry.",
)
