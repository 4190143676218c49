"""Metrics of the registry endpoint. Label values are fixed, so clients cannot create series."""

from collections import Counter as Tally
from functools import cache
from typing import NamedTuple

from prometheus_client import Counter, Histogram

from spegel_gossip.endpoint.responses import ResponseOutcome
from spegel_gossip.interfaces.content import ContentNotFoundError, ContentStoreError
from spegel_gossip.net.streaming.delivery import EndReason
from spegel_gossip.util.series import start_at_zero

_CONTENT_KINDS = ("blob", "manifest")

REQUESTS = Counter(
    "spegel_gossip_registry_requests",
    "Requests from containerd to the mirror.",
    ["kind", "method", "outcome"],
)
start_at_zero(
    REQUESTS, kind=_CONTENT_KINDS, method=("GET", "HEAD"), outcome=(one.value for one in ResponseOutcome)
)

FIRST_BYTE_SECONDS = Histogram(
    "spegel_gossip_registry_first_byte_seconds",
    "Time until the mirror starts its response to a request from containerd.",
    ["kind", "outcome"],
    # A local manifest takes 0.5 ms, and a request times out after 20 s.
    buckets=(0.0005, 0.001, 0.002, 0.004, 0.008, 0.015, 0.03, 0.06, 0.125, 0.25, 0.5, 1, 2, 5, 10, 20),
)
# Each combination costs 19 series, so only those of an ordinary pull are created.
start_at_zero(FIRST_BYTE_SECONDS, kind=_CONTENT_KINDS, outcome=("peer", "miss"))

SENT_BYTES = Counter(
    "spegel_gossip_registry_sent_bytes",
    "Blob and manifest bytes sent to containerd. `outcome` is their source, such as `local` or `peer`.",
    ["kind", "outcome"],
)
start_at_zero(SENT_BYTES, kind=_CONTENT_KINDS, outcome=("local", "peer"))

DELIVERIES = Counter(
    "spegel_gossip_registry_blob_deliveries",
    "Blob responses sent to containerd, by how they ended. `client_gone` means that containerd disconnected, "
    "as it does when a pull is cancelled.",
    ["ending"],
)
start_at_zero(DELIVERIES, ending=(one.value for one in EndReason))

MANIFEST_DOWNLOADS = Counter(
    "spegel_gossip_registry_renewals",
    "Manifests that the mirror left to the registry, and that containerd has since stored. The outcome is "
    "`stored` if the registry sent the manifest, and `failed` if a peer had to send it instead. A download "
    "that the registry refused, or that failed without cover, is not counted.",
    ["outcome"],
)
start_at_zero(MANIFEST_DOWNLOADS, outcome=("stored", "failed"))

STORE_FAILURES = Counter(
    "spegel_gossip_registry_store_failures",
    "Requests for which reading the local content store failed.",
)

MANIFEST_CACHE_HITS = Counter(
    "spegel_gossip_transfer_manifest_cache_hits",
    "Manifests that were found in memory, without a read from the store or a peer.",
)

CORRUPT_MANIFESTS = Counter(
    "spegel_gossip_registry_corrupt_manifests",
    "Manifests in the local content store that do not match their digest.",
)


def count_store_failure(failure: ContentStoreError) -> None:
    if not isinstance(failure, ContentNotFoundError):
        STORE_FAILURES.inc()


def requests_by_outcome() -> dict[str, int]:
    """Return the number of requests since the process started, for each outcome that has occurred."""
    tally: Tally[str] = Tally()
    for sample in (sample for family in REQUESTS.collect() for sample in family.samples):
        if sample.name.endswith("_total") and sample.value:
            tally[sample.labels["outcome"]] += int(sample.value)
    return dict(tally)


class Counts(NamedTuple):
    requests: Counter
    first_byte_seconds: Histogram
    sent_bytes: Counter
    deliveries: Counter
    """The caller adds the label `ending`."""


@cache  # a label lookup costs more than an increment, and there are few combinations
def counts(kind: str, method: str, outcome: str) -> Counts:
    return Counts(
        REQUESTS.labels(kind, method, outcome),
        FIRST_BYTE_SECONDS.labels(kind, outcome),
        SENT_BYTES.labels(kind, outcome),
        DELIVERIES,
    )
