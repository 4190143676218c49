"""Tests an anonymous pull from the upstream registry for `doctor IMAGE`.

When a pull fails, containerd may report the mirror's response in place of the registry's error. This module
recovers that error. It runs in the node, because the prober would double the memory of the command, which
counts against the mirror's limit.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Final

import trio

from spegel_gossip.diagnostics.doctor.causes import ProbedImage, explain_probe
from spegel_gossip.diagnostics.doctor.certificates import explain_unknown_issuer, is_trusted_by_containerd
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.interfaces.pulling import ImagePuller
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.dial import RuntimeView
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeOutcome, ProbeResult, is_docker_hub
from spegel_gossip.pullpath.containerd_config.process import environment_of
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.util.findings import ImageCause
from spegel_gossip.util.resources import run_in_thread

TIMEOUT: Final = 15.0
"""Seconds for the first probe."""

TOTAL_TIMEOUT: Final = 28.0
"""Seconds after which no follow-up test is awaited, because the admin socket gives a request 30."""

_POD_CAVEAT: Final = ", or see containerd's log: its proxy and CA settings are not visible from a pod"
_BLOCKS: Final = frozenset({"policy", "download-refused"})


class RegistryCheck:
    def __init__(self, path: PullPath, puller: ImagePuller | None, *, renews_manifests: bool) -> None:
        """`puller` is containerd's, if this node's pulls use CRI."""
        self._path = path
        self._puller = puller
        self._renews_manifests = renews_manifests

    async def serve(self, arguments: Mapping[str, str]) -> Mapping[str, object]:
        """Serve `POST /registry-check`. Each variable of the environment is an argument `env.NAME`."""
        given = {key.removeprefix("env."): text for key, text in arguments.items() if key.startswith("env.")}
        cause = await self.check(
            Reference.parse(arguments.get("image", "")),
            arguments.get("method", "GET"),
            had_api_root="had_api_root" in arguments,
            environment=given if "has_environment" in arguments else None,
        )
        return asdict(cause)

    async def check(
        self,
        name: Reference,
        method: str,
        *,
        had_api_root: bool,
        environment: Mapping[str, str] | None = None,
    ) -> ImageCause:
        """Request an image from its registry with `HEAD` or `GET`, and report the result.

        `had_api_root` is from `explain`, because one probe cannot tell a lost route from static files.
        `environment` is that of containerd. Root's command can read it, but the mirror's systemd unit cannot.
        """
        deadline = trio.current_time() + TOTAL_TIMEOUT
        prober = RegistryProber(partial(self._view, environment))
        result = await _probe(prober, name, ProbeKind.DOWNLOAD if method == "GET" else ProbeKind.RESOLVE)
        if method == "HEAD" and self._may_hide_refusal(result):
            with trio.move_on_at(deadline):
                download = await _probe(prober, name, ProbeKind.DOWNLOAD)
                is_block = explain_probe(ProbedImage(name, download)).code in _BLOCKS
                if download.status == result.status or is_block:
                    result = download
        proxy = await run_in_thread(self._proxy_of, environment, name, result, abandon_on_cancel=True)
        probed = ProbedImage(name, result, had_api_root, proxy)
        if result.has_unknown_issuer and not probed.may_fail_at_proxy:
            is_trusted = await self._ask_containerd(name, deadline)
            explain = partial(explain_unknown_issuer, self._path, name.registry, is_trusted=is_trusted)
            return await run_in_thread(explain, abandon_on_cancel=True)
        if environment is None:
            address = self._path.containerd_address
            environment = await run_in_thread(environment_of, address, abandon_on_cancel=True)
        caveat = _POD_CAVEAT if environment is None else ""
        return explain_probe(probed, caveat=caveat)

    def _view(self, environment: Mapping[str, str] | None, registry: str) -> RuntimeView:
        view = self._path.view(registry)
        return view if environment is None else replace(view, environment=environment)

    def _proxy_of(self, environment: Mapping[str, str] | None, name: Reference, result: ProbeResult) -> str:
        endpoint = (result.server or result).endpoint
        return (endpoint and self._view(environment, name.registry).proxy_of(endpoint.url)) or ""

    def _may_hide_refusal(self, head: ProbeResult) -> bool:
        """A `HEAD` has no error message, and misses a block of the manifests that a pull would download."""
        if head.outcome is ProbeOutcome.FOUND and head.endpoint is not None:
            return self._renews_manifests and not is_docker_hub(head.endpoint)
        return head.status >= 400

    async def _ask_containerd(self, name: Reference, deadline: float) -> bool | None:
        if self._puller is not None:
            with trio.move_on_at(deadline), suppress(ContentStoreUnavailableError):
                return await is_trusted_by_containerd(self._puller, name)
        return None


async def _probe(prober: RegistryProber, name: Reference, kind: ProbeKind) -> ProbeResult:
    with trio.move_on_after(TIMEOUT):
        return await prober.probe(name, kind)
    return ProbeResult(
        ProbeOutcome.FAILED, f"{name.registry}: no result within {TIMEOUT:g} s", Contact.CONNECTED
    )
