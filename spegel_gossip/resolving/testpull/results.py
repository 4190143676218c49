"""What a test pull is about, and what its outcome proves."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final
from urllib.parse import urlsplit

import structlog

from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import ProbeResult
from spegel_gossip.resolving import metrics
from spegel_gossip.stores.containerd.error_chain import Cause, ErrorChain

log = structlog.get_logger(__name__)

MAX_TEST_PULLS: Final = 32
"""Test pulls at once. When a node loses its uplink, each host of each registry gets one."""

AS_GUEST: Final = replace(NO_LOGIN, secret=PullLogin())
"""An empty secret keeps containerd from using its own login."""


class Route(Enum):
    DIRECT = auto()
    """The transfer service asks only the failed host. The mirror is not in this path."""

    ALONE = auto()
    """CRI asks only the failed host.

    The mirror responds to the `HEAD` with a 200 that lacks a length. containerd then sends a `GET`, for which
    it tries no other host, and the mirror redirects that.
    """

    FIRST = auto()
    """The mirror redirects CRI's `HEAD` to the failed host. containerd then asks all hosts as usual."""

    USUAL = auto()
    """CRI asks all hosts, each with its own settings."""

    MIRROR = auto()
    """The pull ends at its first request to the mirror."""


class Result(Enum):
    FAILED = auto()
    """No connection or no response, from the host or from its token service."""

    SERVER_ERROR = auto()

    WEB_PAGE = auto()

    ANSWERED = auto()
    """A 404 or another 4xx, as from a working registry."""

    SERVED = auto()
    """The host has resolved a survey's digest to a manifest."""

    RESOLVED = auto()
    """The host has resolved a survey's digest, but containerd does not say whether to a manifest."""

    REFUSED = auto()
    """A 401 or a 403 for a test pull that has a login."""

    GOT_FURTHER = auto()
    """The host has responded to containerd, but not to the probe."""

    BAD_HANDSHAKE = auto()
    """TLS has failed, perhaps because the route lacks the host's CA."""

    NOT_REDIRECTED = auto()
    """The route would lose another setting, or CRI bypasses the mirror."""

    BLOCKED = auto()
    """containerd's destination policy has refused a request."""

    UNKNOWN_STATUS = auto()
    """There was a response. On the route `ALONE`, older containerds do not look at its status."""

    HIDDEN = auto()
    """containerd reports the mirror's error, as 2.x does for a refused login and for a failed request."""

    UNCLEAR = auto()
    """The error is unknown, is about another host or the mirror's port, or containerd is unavailable."""

    PENDING = auto()

    UNSUPPORTED = auto()
    """containerd lacks the route's service."""


@dataclass(frozen=True, slots=True)
class FailedHost:
    endpoint: RegistryEndpoint
    failure: ProbeResult

    others: Sequence[RegistryEndpoint]
    """The registry's other hosts, apart from the mirror."""

    login: LoginIdentity = NO_LOGIN

    is_survey: bool = False
    """Whether the test must show that the host serves the image, and not only that the host responds."""

    asks_for_name: bool = False
    """Whether the test asks for the real name in any case. Only the route `DIRECT` can."""

    @property
    def is_asked_for_content(self) -> bool:
        """Whether a working registry has what the test asks for, unlike the random digest."""
        return self.asks_for_name or self.failure.login is not None or self.failure.lacks_route

    @property
    def with_scheme(self) -> RegistryEndpoint:
        """The host with the scheme that containerd ends up using, as far as the probe has shown."""
        is_upgraded = self.endpoint.tries_tls_first and not self.failure.has_fallen_back
        return self.endpoint.with_tls() if is_upgraded else self.endpoint


def random_digest() -> Digest:
    return Digest("sha256", secrets.token_hex(32))


def result_of_content(host: FailedHost, media_type: str) -> Result:
    """Judge a test whose name the host has resolved. `media_type` is "" if it is unknown."""
    if host.is_survey:
        if not media_type:
            return Result.RESOLVED
        return Result.SERVED if media_type in MANIFESTS else Result.UNCLEAR
    if not host.is_asked_for_content:
        return Result.UNCLEAR if media_type in MANIFESTS else Result.WEB_PAGE
    is_page = host.failure.login is not None and media_type == "text/html"
    return Result.WEB_PAGE if is_page else Result.ANSWERED


def result_of_error(host: FailedHost, error: ErrorChain, *, loses_settings: bool) -> Result:
    """Judge a test that has failed at the host. Without the host's settings, no response counts."""
    is_refusal = error.cause is Cause.DENIED or error.status in {401, 403}
    is_missing = error.cause is Cause.NOT_FOUND or error.status == 404
    match error.cause:
        case _ if error.is_resolved:
            return Result.UNCLEAR
        case _ if is_refusal:
            return Result.ANSWERED if host.login == NO_LOGIN else Result.REFUSED
        case _ if is_missing and host.failure.lacks_route:
            return Result.FAILED
        case _ if is_missing:
            return Result.ANSWERED
        case Cause.STATUS if 400 <= error.status < 500:
            # A rate limit says nothing about who may have the image.
            return Result.UNCLEAR if host.is_survey else Result.ANSWERED
        case Cause.PLAIN_TEXT:
            return result_of_content(host, "text/plain")
        case Cause.POLICY:
            return Result.BLOCKED
        case Cause.MESSAGE:
            return Result.HIDDEN
        case Cause.HANDSHAKE:
            return Result.BAD_HANDSHAKE
        case Cause.NO_CONNECTION | Cause.DIAL_TIMEOUT:
            return Result.NOT_REDIRECTED if loses_settings and error.is_at_token else Result.FAILED
        case Cause.NO_RESPONSE:
            return Result.NOT_REDIRECTED if loses_settings else Result.FAILED
        case Cause.STATUS if error.status >= 500:
            return Result.NOT_REDIRECTED if loses_settings else Result.SERVER_ERROR
        case _:
            return Result.UNCLEAR


def report(name: Reference, host: FailedHost, route: Route, result: Result, error: str) -> None:
    metrics.TEST_PULLS.labels(result.name.lower()).inc()
    log.info(
        "tested a registry through containerd",
        registry=name.registry,
        host=urlsplit(host.endpoint.url).hostname,
        route=route.name.lower(),
        result=result.name.lower(),
        error=error,
    )
