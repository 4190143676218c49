"""Metrics of names, probes and test pulls. Label values are fixed, so clients cannot create series."""

from prometheus_client import Counter

from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.util.series import start_at_zero

TAGS_REFUSED = Counter(
    "spegel_gossip_registry_tags_refused",
    "Times that the setting `--tag-policy` forbade the mirror to resolve a tag without the registry.",
    ["policy"],
)
start_at_zero(TAGS_REFUSED, policy=("never", "fresh"))

FALLBACKS = Counter(
    "spegel_gossip_registry_fallbacks",
    "Image names that were resolved to a digest by the cluster rather than by the registry, by reason.",
    ["reason"],
)
start_at_zero(FALLBACKS, reason=("outage", "rate_limit", "import", "policy"))

PROBES = Counter(
    "spegel_gossip_registry_probes",
    "Requests sent to check whether an upstream registry is up, by outcome.",
    ["outcome"],
)
start_at_zero(PROBES, outcome=(one.name.lower() for one in ProbeOutcome))

TEST_PULLS = Counter(
    "spegel_gossip_registry_test_pulls",
    "Test pulls that the mirror starts to check whether containerd can reach a registry. They store "
    "nothing, so containerd always reports an error. Results include `answered` (a normal "
    "response, such as 404), `server_error` and `failed` (no response).",
    ["result"],
)
