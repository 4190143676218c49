"""What the mirror counts. Labels are closed sets: no client can add a series."""

from __future__ import annotations

from collections import Counter as Tally
from functools import cache
from typing import NamedTuple

from prometheus_client import Counter, Histogram

from spegel_gossip.stores.content import ContentNotFoundError, ContentStoreError

REQUESTS = Counter(
    "spegel_gossip_registry_requests",
    "Requests answered by the mirror, by what was asked for and where the answer came from.",
    ["kind", "method", "outcome"],
)

FIRST_BYTE_SECONDS = Histogram(
    "spegel_gossip_registry_first_byte_seconds",
    "Time from a request to the head of its answer, which goes out when the first byte is at hand.",
    ["kind", "outcome"],
    # A local manifest takes half a millisecond; a request is given up at 20 s.
    buckets=(0.0005, 0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1, 2, 5, 10, 20),
)

SENT_BYTES = Counter(
    "spegel_gossip_registry_sent_bytes",
    "Bytes of blobs and manifests handed to containerd, by where they came from.",
    ["kind", "outcome"],
)

# From the start, or Prometheus takes what a node had from others before the first look for nothing.
for _kind in ("blob", "manifest"):
    SENT_BYTES.labels(_kind, "peer")

DELIVERIES = Counter(
    "spegel_gossip_registry_blob_deliveries",
    "Blob bodies begun, by how they ended. A client that closes early is normal.",
    ["ending"],
)

TAGS_REFUSED = Counter(
    "spegel_gossip_registry_tags_refused",
    "Tags left to the registry by policy: always, or as what the cluster knows is too old.",
    ["policy"],
)

FALLBACKS = Counter(
    "spegel_gossip_registry_fallbacks",
    "Names that the cluster resolved for a container runtime in place of the registry, by reason.",
    ["reason"],
)
for _reason in ("outage", "rate_limit", "import", "policy"):
    FALLBACKS.labels(_reason)

PROBES = Counter("spegel_gossip_registry_probes", "Anonymous registry probes, by outcome.", ["outcome"])

STORE_FAILURES = Counter(
    "spegel_gossip_registry_store_failures",
    "Requests for which the local content store could not say whether it has the content.",
)

CORRUPT_MANIFESTS = Counter(
    "spegel_gossip_registry_corrupt_manifests",
    "Manifests in the local content store whose bytes are not those of their digest.",
)


def count_store_failure(failure: ContentStoreError) -> None:
    """Count it unless the store says that it lacks the content, which is an answer."""
    if not isinstance(failure, ContentNotFoundError):
        STORE_FAILURES.inc()


def answers() -> dict[str, int]:
    """Return how many requests were answered since this process began, by outcome."""
    tally: Tally[str] = Tally()
    for sample in (sample for family in REQUESTS.collect() for sample in family.samples):
        if sample.name.endswith("_total"):
            tally[sample.labels["outcome"]] += int(sample.value)
    return dict(tally)


class Counts(NamedTuple):
    """What is counted of each request, with its labels looked up."""

    requests: Counter
    first_byte_seconds: Histogram
    sent_bytes: Counter


@cache  # looking labels up costs more than counting, and there are few
def counts(kind: str, method: str, outcome: str) -> Counts:
    """Return what counts requests of this sort."""
    return Counts(
        REQUESTS.labels(kind, method, outcome),
        FIRST_BYTE_SECONDS.labels(kind, outcome),
        SENT_BYTES.labels(kind, outcome),
    )
