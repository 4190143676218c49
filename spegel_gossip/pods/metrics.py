"""Prometheus metrics of the port for pods. They are separate from those of the node's own pulls."""

from functools import cache

from prometheus_client import Counter, Histogram

from spegel_gossip.endpoint.metrics import Counts
from spegel_gossip.util.series import start_at_zero

_KINDS = ("manifest", "blob")

REQUESTS = Counter(
    "spegel_gossip_pod_requests",
    "Requests from builds inside pods. The outcome is `local` for stored content, `peer` for content that "
    "is relayed or still arriving, and `miss` if the mirror left the request to the registry.",
    ["kind", "method", "outcome"],
)
start_at_zero(REQUESTS, kind=_KINDS, method=("GET", "HEAD"), outcome=("local", "peer", "miss"))

FIRST_BYTE_SECONDS = Histogram(
    "spegel_gossip_pod_first_byte_seconds",
    "Time until the mirror starts its response to a build inside a pod.",
    buckets=(0.01, 0.03, 0.1, 0.3, 1, 3, 10),
)

SENT_BYTES = Counter("spegel_gossip_pod_sent_bytes", "Blob and manifest bytes sent to builds inside pods.")

DELIVERIES = Counter(
    "spegel_gossip_pod_blob_deliveries",
    "Blob responses sent to builds inside pods, by how they ended.",
    ["ending"],
)

FETCHED_BYTES = Counter(
    "spegel_gossip_pod_fetched_bytes",
    "Bytes that this node has downloaded for builds inside pods, from a `peer` or the `registry`.",
    ["source"],
)
start_at_zero(FETCHED_BYTES, source=("peer", "registry"))

REFUSED_CLIENTS = Counter(
    "spegel_gossip_pod_refused_requests", "Requests on the port for pods from outside `--pod-client`."
)


@cache
def counts(kind: str, method: str, outcome: str) -> Counts:
    return Counts(REQUESTS.labels(kind, method, outcome), FIRST_BYTE_SECONDS, SENT_BYTES, DELIVERIES)
