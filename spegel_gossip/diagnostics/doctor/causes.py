"""The table of causes that `doctor IMAGE` can report, each with its reason and its remedy.

To add a cause that a probe can show, add a row with `when`. The first row that applies explains a probe.
The codes are a public interface, and the kubectl plugin uses the same code for the same cause.

A probe has no login and cannot see the pod. So a reason says what the probe got, and not why a pull failed.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.diagnostics.doctor.common_causes import BACKEND_WORDS, IF_PROXIED, POLICY_WORDS, REMEDIES
from spegel_gossip.net.error_bodies import MAX_REASON_LENGTH
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.remedies import BLOCKED_REMEDY
from spegel_gossip.probes.results import Contact, ProbeFault, ProbeOutcome, ProbeResult
from spegel_gossip.util.findings import Basis, ImageCause

SLOW_RESPONSE: Final = 2.0
"""Response time in seconds at which a registry is reported as slow. A pull makes five requests in a row."""

_BLOCKING: Final = frozenset({403, 412, 451})
"""The statuses with which registries block an image. Each has other uses too."""

_CERTIFICATE_FAULTS: Final = frozenset({ProbeFault.CERTIFICATE_EXPIRED, ProbeFault.CERTIFICATE_NAME})

_NODE: Final = "the node"
_CHECK_ROUTE: Final = "check the registry's address, and that its proxy or ingress has a route to it"
_CHECK_PATH: Final = "check the registry and the network path to it"
_IF_BLOCKED: Final = "; one possibility is that its policy blocks the image"
_LACKS: Final = "the registry tells a request without a login that it does not have {manifest} ({detail})"


@dataclass(frozen=True, slots=True)
class ProbedImage:
    """The result of a probe for an image, at all of its hosts."""

    name: Reference
    result: ProbeResult
    had_api_root: bool = False
    """Whether `/v2/` has ever worked, because one probe cannot tell a lost route from static files."""

    proxy: str = ""
    """The URL of the proxy through which the probe has asked the registry, if any."""

    @property
    def may_fail_at_proxy(self) -> bool:
        """Whether no response came through the proxy. A TLS error can be an https:// proxy's own."""
        server = self.server
        has_tls_error = server.is_not_tls or server.fault in _CERTIFICATE_FAULTS or server.has_unknown_issuer
        is_unreached = server.contact is Contact.NONE or (has_tls_error and self.proxy.startswith("https:"))
        return bool(self.proxy) and not server.status and is_unreached

    @property
    def server(self) -> ProbeResult:
        return self.result.server or self.result

    @property
    def decisive(self) -> ProbeResult:
        """A cache's 404 says little while the registry behind it fails."""
        return self.server if self.result.outcome is ProbeOutcome.NOT_FOUND else self.result

    @property
    def outcome(self) -> ProbeOutcome:
        return self.decisive.outcome

    def says(self, pattern: str) -> bool:
        return re.search(pattern, self.decisive.message) is not None


@dataclass(frozen=True, slots=True)
class CauseRule:
    code: str
    reason: str
    remedy: str = ""
    """It and `reason` are templates for the cause's values."""

    when: Callable[[ProbedImage], bool] = lambda _probe: False
    basis: Basis = Basis.PROBE

    fails_every_pull: bool = False
    """Whether a login would make no difference."""

    may_hide_outage: bool = False
    """Whether the mirror takes the response for a refusal, so that an outage may have to be declared."""


CAUSES: Final = (
    CauseRule(
        "slow-dns",
        "the DNS lookup for {registry} takes {lookup_seconds} s",
        "check the node's /etc/resolv.conf",
        lambda probe: probe.outcome is ProbeOutcome.FOUND and probe.result.lookup_seconds >= SLOW_RESPONSE,
        basis=Basis.PACE,
        fails_every_pull=True,
    ),
    CauseRule(
        "slow-response",
        "the registry is slow: {registry} takes {response_seconds} s to respond",
        _CHECK_PATH,
        lambda probe: probe.outcome is ProbeOutcome.FOUND and probe.result.response_seconds >= SLOW_RESPONSE,
        basis=Basis.PACE,
        fails_every_pull=True,
    ),
    CauseRule(
        "served",
        "the registry serves the image now ({detail})",
        when=lambda probe: probe.outcome is ProbeOutcome.FOUND,
    ),
    CauseRule(
        "destination-policy",
        "the registry sends its clients where containerd does not follow ({detail})",
        REMEDIES["destination-policy"],
        lambda probe: probe.decisive.fault is ProbeFault.DESTINATION,
        fails_every_pull=True,
    ),
    CauseRule(
        "backend",
        "the registry reports a failure of its own ({detail})",
        REMEDIES["backend"],
        lambda probe: probe.says(BACKEND_WORDS),
        fails_every_pull=True,
        may_hide_outage=True,
    ),
    CauseRule(
        "policy",
        "the registry blocks the image ({detail})",
        REMEDIES["policy"],
        lambda probe: probe.decisive.status in _BLOCKING and probe.says(POLICY_WORDS),
        fails_every_pull=True,
    ),
    CauseRule(
        "download-refused",
        "the registry resolves the image's name, but a download is refused ({detail})",
        REMEDIES["download-refused"],
        lambda probe: probe.decisive.status in _BLOCKING and probe.decisive.digest is not None,
        fails_every_pull=True,
    ),
    CauseRule(
        "node-blocked",
        "this node's request was blocked ({detail})",
        BLOCKED_REMEDY,
        lambda probe: probe.outcome is ProbeOutcome.DENIED and probe.decisive.is_block_page,
        fails_every_pull=True,
        may_hide_outage=True,
    ),
    CauseRule(
        "denied",
        "the registry denied access to {manifest} without a login ({detail})",
        "check the image name and the pod's imagePullSecrets",
        lambda probe: probe.outcome is ProbeOutcome.DENIED,
        may_hide_outage=True,
    ),
    CauseRule(
        "blob-missing",
        "the registry resolves the image's name, but lacks a part of the image ({detail})",
        REMEDIES["blob-missing"],
        lambda probe: probe.outcome is ProbeOutcome.NOT_FOUND and probe.decisive.digest is not None,
        fails_every_pull=True,
        may_hide_outage=True,
    ),
    CauseRule(
        "not-found",
        _LACKS,
        "check the image name, and if the registry is a proxy cache, its upstream registry; some registries "
        "also hide a private image in this way",
        lambda probe: probe.outcome is ProbeOutcome.NOT_FOUND,
        may_hide_outage=True,
    ),
    CauseRule(
        "rate-limit",
        "rate limited by {detail}",
        REMEDIES["rate-limit"],
        lambda probe: probe.outcome is ProbeOutcome.THROTTLED,
        fails_every_pull=True,
    ),
    CauseRule(
        "not-found-or-no-route",
        "the registry does not have {manifest}, or no registry responds at {registry} ({detail})",
        f"check the image name; unless the registry serves static files, also {_CHECK_ROUTE}",
        lambda probe: probe.decisive.lacks_route and not probe.had_api_root,
        may_hide_outage=True,
    ),
    CauseRule(
        "no-route",
        "no registry responds at {registry} ({detail})",
        _CHECK_ROUTE,
        lambda probe: probe.decisive.lacks_route,
        fails_every_pull=True,
    ),
    CauseRule(
        "cache-miss",
        "the cache does not have {manifest}, and this node cannot use the registry ({detail})",
        "check the image name, and that the cache can reach its upstream registry",
        lambda probe: probe.result.outcome is ProbeOutcome.NOT_FOUND and probe.server.outcome.is_failure,
        fails_every_pull=True,
        may_hide_outage=True,
    ),
    CauseRule(
        "rejected",
        "the registry rejects the request for {manifest} ({detail})",
        "check the image name, and the registry's log{if_blocked}",
        lambda probe: (
            probe.outcome is ProbeOutcome.INCONCLUSIVE
            and 400 <= probe.decisive.status < 500
            and probe.decisive.status != 401  # That was a challenge, and the next request has failed.
        ),
        fails_every_pull=True,
    ),
    CauseRule(
        "no-server",
        "{detail}",
        "set `server` in hosts.toml to the registry's URL",
        lambda probe: probe.server.contact is Contact.NO_SERVER,
        fails_every_pull=True,
    ),
    CauseRule(
        "proxy",
        "the registry cannot be reached through containerd's proxy ({detail})",
        "check HTTPS_PROXY and NO_PROXY in containerd's environment, and that the proxy is running and can "
        "reach the registry; the proxy's URL begins with http:// unless the proxy itself has a certificate",
        lambda probe: probe.may_fail_at_proxy,
        fails_every_pull=True,
    ),
    CauseRule(
        "dns",
        "cannot connect to {detail}",
        REMEDIES["dns"] + "{caveat}",
        lambda probe: probe.server.fault is ProbeFault.DNS,
        fails_every_pull=True,
    ),
    CauseRule(
        "unreachable",
        "cannot connect to {detail}",
        REMEDIES["unreachable"] + "{caveat}{if_proxied}",
        lambda probe: probe.server.outcome.is_failure and probe.server.contact is Contact.NONE,
        fails_every_pull=True,
    ),
    CauseRule(
        "certificate-expired",
        "{detail}",
        REMEDIES["certificate-expired"],
        lambda probe: probe.result.fault is ProbeFault.CERTIFICATE_EXPIRED,
        fails_every_pull=True,
    ),
    CauseRule(
        "certificate-name",
        "{detail}",
        REMEDIES["certificate-name"],
        lambda probe: probe.result.fault is ProbeFault.CERTIFICATE_NAME,
        fails_every_pull=True,
    ),
    CauseRule(
        "certificate",
        "{detail}",
        "renew the certificate, and check that it names this host",
        lambda probe: probe.result.has_bad_certificate,
        fails_every_pull=True,
    ),
    CauseRule(
        "plain-http",
        "the registry speaks plain HTTP, but containerd expects HTTPS ({detail})",
        "serve the registry with TLS, or give its `server` in hosts.toml an http:// URL",
        lambda probe: probe.decisive.is_not_tls,
        fails_every_pull=True,
    ),
    CauseRule(
        "token-service",
        "the registry's token service fails ({detail})",
        REMEDIES["token-service"],
        lambda probe: probe.decisive.fails_at_token and probe.decisive.status >= 500,
        fails_every_pull=True,
    ),
    CauseRule(
        "server-error",
        "the registry fails ({detail})",
        REMEDIES["server-error"],
        lambda probe: probe.decisive.status >= 500,
        fails_every_pull=True,
    ),
    CauseRule(
        "web-page",
        "the registry fails ({detail})",
        REMEDIES["web-page"] + "{caveat}",
        lambda probe: probe.decisive.fault is ProbeFault.WEB_PAGE,
        fails_every_pull=True,
    ),
    CauseRule(
        "timeout",
        "the registry fails ({detail})",
        REMEDIES["timeout"] + "{caveat}{if_proxied}",
        lambda probe: probe.decisive.has_timed_out,
        fails_every_pull=True,
    ),
    CauseRule(
        "connection-closed",
        "the registry fails ({detail})",
        REMEDIES["connection-closed"] + "{caveat}",
        lambda probe: probe.decisive.fault is ProbeFault.CONNECTION_CLOSED,
        fails_every_pull=True,
    ),
    CauseRule(
        "registry-fails",
        "the registry fails ({detail})",
        _CHECK_PATH + "{caveat}",
        lambda _probe: True,
        fails_every_pull=True,
    ),
    # The mirror lacks the CA of the registry's certificate. `certificates.py` finds out what containerd does.
    CauseRule(
        "unknown-ca",
        "pulls fail because the certificate of {registry} is signed by an unknown authority{file}",
        "{trust}",
        fails_every_pull=True,
    ),
    CauseRule(
        "ca-only-on-node",
        "containerd trusts the certificate of {registry}, but the mirror does not know its CA, so it cannot "
        "test the registry",
        "{show}",
        basis=Basis.MIRROR,
    ),
    CauseRule(
        "untested",
        "the mirror does not know the CA of {registry}, so it cannot test the registry{file}",
        "{show}; if pulls fail with `unknown authority`, containerd lacks the CA too: {trust}",
        basis=Basis.MIRROR,
    ),
    # The mirror's record of a pull
    CauseRule(
        "slow-registry",
        "the registry is slow",
        "check the registry's network path and rate limits, and containerd's max_concurrent_downloads",
        basis=Basis.PACE,
    ),
    CauseRule(
        "slow-peers",
        "{peers} {verb} slow",
        "check the network path to {peers}{sharing}, and run `doctor {image}` there",
        basis=Basis.PACE,
    ),
    CauseRule("slow-cpu", "the mirror waited {seconds} s for a CPU", "{remedy}", basis=Basis.PACE),
    CauseRule("slow-unpacking", "unpacking is slow", "{remedies}", basis=Basis.PACE),
    CauseRule(
        "unpack-failed",
        "containerd has deleted the image's manifest, so the pull has failed or was cancelled",
        "see `kubectl describe pod` or containerd's log for the error",
        basis=Basis.PACE,
    ),
    CauseRule(
        "stalled",
        "the pull has stalled",
        "see `kubectl describe pod` or containerd's log for the error",
        basis=Basis.PACE,
    ),
    CauseRule(
        "holder-unreachable",
        "{holder} has {image} but is unreachable over TCP: {trouble}",
        "{remedy}",
        basis=Basis.PACE,
    ),
    # What the mirror and its cluster know
    CauseRule("bypass", "{image} comes from the registry: {why}", "{remedy}", basis=Basis.MIRROR),
    CauseRule(
        "no-outage-cover", "{image} has no outage cover for this pull: {why}", "{remedy}", basis=Basis.MIRROR
    ),
    CauseRule(
        "platform",
        "{image} is built for {offered}, but this node's platform is {wanted}",
        REMEDIES["platform"],
        basis=Basis.MIRROR,
    ),
    CauseRule("similar-name", "no node has {image}", "{suggestion}", basis=Basis.MIRROR),
)

_BY_CODE: Final = {rule.code: rule for rule in CAUSES}


def rule_of(found: ImageCause) -> CauseRule:
    return _BY_CODE[found.code]


def image_cause(code: str, **values: str) -> ImageCause:
    rule = _BY_CODE[code]
    remedy = rule.remedy.format(node=_NODE, **values)
    return ImageCause(code, rule.basis, rule.reason.format(**values), remedy, values)


def explain_probe(probe: ProbedImage, *, caveat: str = "") -> ImageCause:
    """`caveat` is appended to the remedy for an error that containerd may not have."""
    name, result, decisive = probe.name, probe.result, probe.decisive
    return image_cause(
        next(rule.code for rule in CAUSES if rule.when(probe)),
        registry=name.registry,
        manifest=f"manifest {name.digest or name.tag} of {name.repository}",
        detail="; ".join(dict.fromkeys(map(_quoted, [result, probe.server]))),
        status=str(result.status),
        message=decisive.message,
        digest=str(decisive.digest or ""),
        lookup_seconds=f"{result.lookup_seconds:.0f}",
        response_seconds=f"{result.response_seconds:.0f}",
        caveat=caveat,
        if_proxied=IF_PROXIED.format(node=_NODE) if probe.server.has_timed_out and not probe.proxy else "",
        if_blocked=_IF_BLOCKED if decisive.status in _BLOCKING else "",
    )


def _quoted(result: ProbeResult) -> str:
    """Return the host and its response, with the registry's own message if there is one."""
    ellipsis = "..." if len(result.message) >= MAX_REASON_LENGTH else ""
    return f'{result.detail}: "{result.message}{ellipsis}"' if result.message else result.detail
