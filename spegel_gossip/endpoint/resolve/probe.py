"""Defines probes, the requests with which the mirror tests a registry, and their results."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final, Protocol
from urllib.parse import urlencode, urlsplit

from spegel_gossip.endpoint.resolve.breaker import Progress
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import DOCKER_HUB, Reference

PROBE_PATIENCE: Final = 30.0
"""Seconds that a probe waits for a DNS lookup or a response. containerd 2.x waits as long for a response."""

CHECK_PATIENCE: Final = 1.0
"""The same for a check. A check that takes longer is inconclusive."""


class Depth(Enum):
    """How much of a pull is tried. The first two are *checks*, which concern the registry as a whole."""

    CONNECT = auto()

    PING = auto()
    """`GET /v2/`."""

    RESOLVE = auto()
    """`HEAD` of the manifest, with an anonymous token if the registry asks for one."""

    DOWNLOAD = auto()
    """`GET` of the manifests and the config, which counts against pull limits. Blobs can fail separately."""

    BLOB = auto()
    """`GET` of the first byte of the blob with the name's digest."""

    @property
    def is_check(self) -> bool:
        return self in {Depth.CONNECT, Depth.PING}


class ProbeOutcome(IntEnum):
    """The result of probing a registry endpoint, ordered from best to worst.

    If a registry has several endpoints, the best of their results is used.
    """

    FOUND = auto()
    DENIED = auto()

    INCONCLUSIVE = auto()
    """A certificate error, an unexpected response, or a check that neither failed nor got a response."""

    THROTTLED = auto()
    NOT_FOUND = auto()
    FAILED = auto()

    UNREACHABLE = auto()
    """The connection attempt timed out."""

    @property
    def is_failure(self) -> bool:
        return self >= ProbeOutcome.FAILED


class Doubt(Enum):
    """Why a probe's error need not be containerd's. The values are a summary and a remedy for `doctor`."""

    HOSTS = (
        "the mirror cannot see which hosts containerd tries for {}",
        "let the mirror read containerd's configuration and hosts.toml files",
    )
    NETWORK = (
        "containerd reaches {} but the mirror's probes do not",
        "restart the mirror if the node's /etc/hosts or resolv.conf has changed; otherwise allow its "
        "outbound connections, or give it containerd's HTTPS_PROXY",
    )


@dataclass(frozen=True, slots=True)
class ProbeResult:
    outcome: ProbeOutcome
    detail: str
    """A description for operators, such as `registry.example: connection refused`."""

    progress: Progress = Progress.NONE

    endpoint: RegistryEndpoint | None = None
    """The host that this result is about, or None if none was tried."""

    server: ProbeResult | None = None
    """The result for the registry itself, or None if the probe ended at a cache."""

    failures: tuple[ProbeResult, ...] = ()
    """The result for each host that has failed, in the order in which containerd tries them."""

    doubt: Doubt | None = None

    has_cache: bool = False
    """Whether hosts.toml lists a cache, which may be the only host that probes can reach."""

    digest: Digest | None = None
    """The digest in the registry's `Docker-Content-Digest` response header, if any."""

    has_bad_certificate: bool = False
    """Whether `detail` names a certificate error that is a likely reason for containerd to fail."""

    has_unknown_issuer: bool = False
    """Whether the mirror lacks the CA of the server's certificate. containerd may have it."""

    status: int = 0
    """The status of the last response, or 0 if there was none."""

    is_silent: bool = False
    """Whether the server accepted the connection, but did not respond in time."""

    round_trip: float = 0.0
    lookup_seconds: float = 0.0

    response_seconds: float = 0.0
    """The duration of the slowest request, with its DNS lookup and connection."""

    seconds: float = 0.0
    """The duration of all requests to the host."""

    @property
    def has_timed_out(self) -> bool:
        """Whether the last request got no connection or no response in time."""
        return self.outcome is ProbeOutcome.UNREACHABLE or self.is_silent

    @property
    def is_partly_down(self) -> bool:
        """Whether the probe failed although both the registry and its token service have responded."""
        return self.outcome.is_failure and self.progress is Progress.RESPONDED and self.status != 401

    @property
    def proves_public(self) -> bool:
        """Whether the registry itself served the request without any credential."""
        return (
            self.outcome is ProbeOutcome.FOUND
            and self.endpoint is not None
            and self.endpoint.shows_public_access
        )


class Probe(Protocol):
    async def __call__(
        self, name: Reference, depth: Depth = Depth.RESOLVE, *, skips_caches: bool = False
    ) -> ProbeResult: ...


class Opinion(Enum):
    """What containerd's own attempt says about a probe's failure."""

    AGREES = auto()

    DISAGREES = auto()
    """containerd got further than the probe, so they take different routes."""

    UNSURE = auto()


class SecondOpinion(Protocol):
    async def ask(self, name: Reference, failure: ProbeResult) -> Opinion: ...

    async def gets_any_result(self, name: Reference) -> bool:
        """Return True once a test pull has ended, which may be never, or False if none is sent."""


EndpointsOf = Callable[[str], Awaitable[Sequence[RegistryEndpoint]]]
"""Returns the hosts that containerd tries for a registry after this mirror."""


def query_for(endpoint: RegistryEndpoint, registry: str) -> str:
    """Return the query with which containerd tells a host of another name which registry it means."""
    host = urlsplit(endpoint.url).netloc
    is_own = host == registry or (registry, host) == (DOCKER_HUB, "registry-1.docker.io")
    return "" if is_own else f"?{urlencode({'ns': registry})}"
