"""Tests an anonymous pull from the upstream registry for `doctor IMAGE`, with the node's own prober.

When a pull fails, containerd may report the mirror's response in place of the registry's error. This module
recovers that error.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from spegel_gossip.diagnostics.doctor import refusals
from spegel_gossip.diagnostics.doctor.certificates import explain_unknown_issuer, is_trusted_by_containerd
from spegel_gossip.diagnostics.doctor.image import RegistryReport, RegistryStatus
from spegel_gossip.diagnostics.doctor.settings import RunningSettings
from spegel_gossip.endpoint.resolve.report import BLOCKED_REMEDY
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeOutcome, ProbeResult, is_docker_hub
from spegel_gossip.pullpath.containerd_config.checks import CRI_NAMESPACE, read_once
from spegel_gossip.pullpath.containerd_config.config_toml import environment_of
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.link import ContainerdLink
from spegel_gossip.stores.containerd.puller import ContainerdPuller

TIMEOUT: Final = 15.0

SLOW_RESPONSE: Final = 2.0
"""Response time in seconds at which a registry is reported as slow. A pull makes five requests in a row."""

_POD_CAVEAT: Final = ", or see containerd's log: its proxy and CA settings are not visible from a pod"
_CHECK_ROUTE: Final = "check the registry's address, and that its proxy or ingress has a route to it"
_CHECK_PATH: Final = "check the registry and the network path to it"


def check_registry(
    name: Reference, settings: RunningSettings, method: str, *, had_api_root: bool
) -> RegistryReport:
    """Request an image from its registry with `HEAD` or `GET`, and report the result. This call blocks.

    `settings` are those of the running node, which locate containerd's hosts.toml files and proxy settings.
    `had_api_root` is from its `explain`, because one probe cannot tell a lost route from static files.
    """
    containerd = settings.containerd_address
    directories = settings.hosts_dir.directories
    is_cri = settings.containerd_namespace == CRI_NAMESPACE
    configuration = read_once(containerd, directories) if is_cri else None
    path = PullPath(
        hosts_dirs=directories,
        mirror=settings.mirror,
        containerd_address=containerd,
        configuration=lambda: configuration,
    )
    result = trio.run(_probe, path.prober, name, ProbeKind.DOWNLOAD if method == "GET" else ProbeKind.RESOLVE)
    if method == "HEAD" and _may_hide_refusal(result, settings):
        download = trio.run(_probe, path.prober, name, ProbeKind.DOWNLOAD)
        if download.status == result.status or refusals.is_policy_block(download):
            result = download
    if result.has_unknown_issuer:
        is_trusted = trio.run(_ask_containerd, containerd, name) if is_cri else None
        finding = explain_unknown_issuer(path, name.registry, is_trusted=is_trusted)
        status = RegistryStatus.UNTESTED if is_trusted else RegistryStatus.FAILING
        return RegistryReport(status, finding.summary, finding.remedy)
    caveat = _POD_CAVEAT if environment_of(containerd) is None else ""
    return _report(name, result, caveat, had_api_root=had_api_root)


def _may_hide_refusal(head: ProbeResult, settings: RunningSettings) -> bool:
    """A `HEAD` has no error message, and misses a block of the manifests that a pull would download."""
    if head.outcome is ProbeOutcome.FOUND and head.endpoint is not None:
        return settings.renew_manifests and not is_docker_hub(head.endpoint)
    return head.status >= 400


async def _probe(prober: RegistryProber, name: Reference, kind: ProbeKind) -> ProbeResult:
    with trio.move_on_after(TIMEOUT):
        return await prober.probe(name, kind)
    return ProbeResult(
        ProbeOutcome.FAILED, f"{name.registry}: no result within {TIMEOUT:g} s", Contact.CONNECTED
    )


async def _ask_containerd(address: Path, name: Reference) -> bool | None:
    link = ContainerdLink(ContainerdConfig(address=address))
    with trio.move_on_after(TIMEOUT), suppress(ContentStoreUnavailableError):
        await link.connect()
        try:
            return await is_trusted_by_containerd(ContainerdPuller(link.config, link), name)
        finally:
            link.close("the test has ended")
    return None


def _report(name: Reference, result: ProbeResult, caveat: str, *, had_api_root: bool) -> RegistryReport:
    """`caveat` is appended to the remedy for an error that containerd may not have."""
    server = result.server or result
    detail = "; ".join(dict.fromkeys(map(refusals.quoted, [result, server])))
    what = f"manifest {name.digest or name.tag} of {name.repository}"
    status = RegistryStatus.FAILING
    # A cache's 404 says little while the registry behind it fails.
    decisive = server if result.outcome is ProbeOutcome.NOT_FOUND else result
    match decisive.outcome:
        case ProbeOutcome.FOUND if result.lookup_seconds >= SLOW_RESPONSE:
            summary = f"the DNS lookup for {name.registry} takes {result.lookup_seconds:.0f} s"
            remedy = "check the node's /etc/resolv.conf"
        case ProbeOutcome.FOUND if result.response_seconds >= SLOW_RESPONSE:
            summary = (
                f"the registry is slow: {name.registry} takes {result.response_seconds:.0f} s to respond"
            )
            remedy = _CHECK_PATH
        case ProbeOutcome.FOUND:
            return RegistryReport(summary=f"the registry serves the image now ({result.detail})")
        case _ if refusals.is_backend_failure(decisive):
            status = RegistryStatus.FAILING if decisive.outcome.is_failure else RegistryStatus.HIDDEN_OUTAGE
            summary, remedy = f"the registry reports a failure of its own ({detail})", refusals.BACKEND_REMEDY
        case _ if refusals.is_policy_block(decisive):
            status, summary = RegistryStatus.PROHIBITED, f"the registry blocks the image ({detail})"
            remedy = refusals.POLICY_REMEDY
        case ProbeOutcome.DENIED if decisive.is_block_page:
            status, summary = RegistryStatus.BLOCKED, f"this node's request was blocked ({detail})"
            remedy = BLOCKED_REMEDY
        case ProbeOutcome.DENIED:
            status, summary = RegistryStatus.DENIED, f"the registry denied access to {what} ({detail})"
            remedy = "check the image name and the pod's imagePullSecrets"
        case ProbeOutcome.NOT_FOUND:
            status, summary = RegistryStatus.NOT_FOUND, f"the registry does not have {what} ({detail})"
            remedy = "check the image name, and if the registry is a proxy cache, its upstream registry"
        case ProbeOutcome.THROTTLED:
            summary, remedy = f"rate limited by {detail}", "try again later, or pull with a login"
        case _ if decisive.lacks_route and not had_api_root:
            status, summary = RegistryStatus.NOT_FOUND, f"the registry does not have {what} ({detail})"
            remedy = f"check the image name; unless the registry serves static files, also {_CHECK_ROUTE}"
        case _ if decisive.lacks_route:
            summary = f"no registry responds at {name.registry} ({detail})"
            remedy = _CHECK_ROUTE
        case _ if result.outcome is ProbeOutcome.NOT_FOUND and server.outcome.is_failure:
            status = RegistryStatus.HIDDEN_OUTAGE
            summary = f"the cache does not have {what}, and this node cannot use the registry ({detail})"
            remedy = "check the image name, and that the cache can reach its upstream registry"
        case ProbeOutcome.INCONCLUSIVE if decisive.message and decisive.status < 500:
            summary = f"the registry rejects the request for {what} ({detail})"
            remedy = "check the image name, and the registry's log"
        case _ if server.contact is Contact.NO_SERVER:
            summary, remedy = detail, "set `server` in hosts.toml to the registry's URL"
        case _ if server.outcome.is_failure and server.contact is Contact.NONE:
            summary, remedy = f"cannot connect to {detail}", f"check that it is running and reachable{caveat}"
        case _ if result.has_bad_certificate:
            summary, remedy = detail, "renew the certificate, and check that it names this host"
        case _:
            summary, remedy = f"the registry fails ({detail})", _CHECK_PATH + caveat
    return RegistryReport(status, summary, remedy)
