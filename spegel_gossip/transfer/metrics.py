"""Prometheus metrics for blob transfers.

Each label has a limited set of values, so that peers cannot create an unlimited number of time series.
"""

from prometheus_client import Counter, Gauge, Histogram

from spegel_gossip.net.streaming.delivery import EndReason
from spegel_gossip.swarm.transitions import Reason
from spegel_gossip.transfer.requests import StopReason
from spegel_gossip.util.series import start_at_zero

BYTES = Counter(
    "spegel_gossip_transfer_bytes",
    "Bytes of blobs and manifests exchanged with peers. For sent bytes, `source` is how the mirror read "
    "them, such as `file` or `partial` (an unfinished download).",
    ["direction", "source"],
)
start_at_zero(BYTES, direction=("sent",), source=("file", "read", "partial"))

ARRIVED_BYTES = Counter(
    "spegel_gossip_transfer_arrived_bytes",
    "Bytes that this node pulled from the registry (`upstream`), a peer's complete copy (`complete`) or a "
    "peer's unfinished download (`partial`).",
    ["origin"],
)
start_at_zero(ARRIVED_BYTES, origin=("upstream", "complete", "partial"))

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
start_at_zero(IN_FLIGHT, direction=("sent", "received"))

FIRST_BYTE_SECONDS = Histogram(
    "spegel_gossip_transfer_first_byte_seconds",
    "Time to the first byte from a peer, including the lookup and failed attempts.",
    ["kind"],
    buckets=(0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1, 2, 5, 10, 20),
)

SOURCE_SWITCHES = Counter(
    "spegel_gossip_transfer_source_switches",
    "Times that this node gave up downloading a blob from a peer, by reason.",
    ["reason"],
)
start_at_zero(SOURCE_SWITCHES, reason=(one.value for one in StopReason))

MISSES = Counter(
    "spegel_gossip_directory_misses",
    "Times that a peer was listed as having a blob, but returned 404 for it.",
)

UPLOADS = Counter(
    "spegel_gossip_transfer_uploads",
    "Blob and manifest requests from peers, by outcome.",
    ["outcome"],
)
start_at_zero(
    UPLOADS, outcome=("head", "miss", "busy", "refused", "unavailable", *(one.value for one in EndReason))
)

HELD = Gauge(
    "spegel_gossip_transfer_requests_held",
    "Blob and manifest downloads on this node that are waiting for their first byte from a peer.",
)

BANS = Counter(
    "spegel_gossip_transfer_bans",
    "Times that a peer sent all or part of a blob that proved corrupt. If the peer is at fault, this node "
    "does not download the blob from it for 10 minutes.",
)

RECEIVED_BYTES = BYTES.labels("received", "peer")

FETCHES = Counter(
    "spegel_gossip_lookup_fetches",
    "Requests to a blob's owner for a source, by result: `wait`, `lease` (the registry), `read` (a "
    "peer's complete copy), `attach` (a peer's unfinished download) or `silent` (no response).",
    ["verdict"],
)
start_at_zero(FETCHES, verdict=("wait", "lease", "read", "attach", "silent"))

LEASES = Counter(
    "spegel_gossip_lookup_leases",
    "Events on this node as an owner, such as granting a lease (`granted`) or referring a member to a "
    "peer (`attached`).",
    ["what"],
)
start_at_zero(LEASES, what=("granted", "attached", "stood_in", "bypassed", "lost_ended", "lost_silent"))

LEASES_HELD = Gauge(
    "spegel_gossip_lookup_leases_held",
    "Active leases for the blobs of which this node is the owner.",
)

REQUESTS_WAITING = Gauge(
    "spegel_gossip_lookup_fetches_waiting",
    "Requests from members that are waiting for this node, as an owner, to assign a download source.",
)

PULL_TRANSITIONS = Counter(
    "spegel_gossip_transfer_pull_transitions",
    "Events that start, advance or end a pull's switch from slow peers to the registry. Reasons include "
    "`stalled` (the peers stopped sending) and `trial_won` (the registry proved faster).",
    ["reason"],
)
start_at_zero(PULL_TRANSITIONS, reason=Reason)

YIELDS = Counter(
    "spegel_gossip_transfer_yields",
    "Times that the mirror postponed a download from peers, to free one of containerd's download slots for a "
    "blob that must come from the registry.",
)
