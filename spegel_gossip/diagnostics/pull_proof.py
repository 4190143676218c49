"""`doctor --pull`: proves with real pulls that containerd asks the mirror, and then the registry.

The pulls go through CRI, as the kubelet's do. The mirror declines them, and they download nothing:

- One names a temporary listener on this node as its registry, which tests `_default` without any network.
- The others name images that the node has, by digest. They succeed only if a host behind the mirror responds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.admin.shapes import FindingsShape, finding_shape
from spegel_gossip.diagnostics.mirror_use import check_port
from spegel_gossip.endpoint.decline import decline_test
from spegel_gossip.endpoint.resolve.probe import Probe, ProbeOutcome
from spegel_gossip.endpoint.responses import RegistryResponse
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.proxies import is_loopback
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.pullpath.hosts.checks import BYPASSED, has_other_hosts
from spegel_gossip.pullpath.hosts.document import mirror_url
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.resources import run_in_thread

TEST_PULL_TIMEOUT: Final = 15.0
PROBE_TIMEOUT: Final = 8.0
"""Seconds for a test pull, and for the probe after a failed one. Together they fit in one admin request."""

MAX_IMAGES: Final = 8

_NO_VERDICT: Final = {PullProblem.TIMED_OUT, PullProblem.UNAVAILABLE, PullProblem.UNSUPPORTED}
_BROKEN: Final = "containerd asks the mirror, but does not fall back to"


@dataclass(slots=True)
class _Evidence:
    failures: list[Finding] = field(default_factory=list)
    reached: set[str] = field(default_factory=set)
    """The registries, and `_default`, for which a request went to the mirror and then beyond it."""

    doubts: dict[str, str] = field(default_factory=dict)
    """Why a test pull proved nothing, by registry."""

    def verdict(self) -> Finding:
        if self.failures:
            return max(self.failures, key=lambda failure: failure.check is Check.PULL)
        proven = f"containerd asks the mirror and then the registry, for {format_names(sorted(self.reached))}"
        doubts = {name: why for name, why in sorted(self.doubts.items()) if name not in self.reached}
        if self.reached - {DEFAULT_FOLDER}:
            return Check.PULL.ok(proven + (f"; not proven for {format_names([*doubts])}" if doubts else ""))
        reasons = [f"{name}: {why}" for name, why in doubts.items()] or ["this node has no pulled image"]
        return Check.PULL.warn(
            "; ".join(["not proven that pulls reach a registry", *reasons])
            + (f"; the fallback in {DEFAULT_FOLDER} works" if self.reached else ""),
            "start a pod with a new image to be sure, unless the cluster is air-gapped",
        )


class PullProof:
    def __init__(
        self, config: NodeConfig, containerd: ContainerdStore, probe: Probe, is_paused: Callable[[], bool]
    ) -> None:
        self._is_paused = is_paused
        self._config = config
        self._containerd = containerd
        self._probe = probe
        self._lock = trio.Lock()
        self._was_requested: dict[Reference, bool] = {}
        """For each running test pull, whether it has reached the mirror."""

    async def intercept(
        self, request: ManifestRequest | BlobRequest, head: Request
    ) -> RegistryResponse | None:
        """Record and decline the first request of a test pull."""
        if head.method != "HEAD" or request.name not in self._was_requested:
            return None
        self._was_requested[request.name] = True
        return decline_test(request)

    async def prove(self, _arguments: Mapping[str, str]) -> FindingsShape:
        if self._config.write_hosts and self._is_paused():
            paused = Check.PULL.warn("not proven, because the mirror is paused", "run `spegel-gossip resume`")
            return {"node": self._config.node_name, "findings": [finding_shape(paused)]}
        evidence, images = _Evidence(), await self._images()
        async with self._lock, trio.open_nursery() as nursery:
            if not self._config.mirror_registries:
                nursery.start_soon(self._test_default, evidence)
            for image in images:
                nursery.start_soon(self._test_image, image, evidence)
        return {"node": self._config.node_name, "findings": [finding_shape(evidence.verdict())]}

    async def _images(self) -> list[Reference]:
        """Return some of the images that CRI has recorded by digest, from as many registries as possible."""
        mirrored = {registry.host for registry in self._config.mirror_registries}
        images = [
            name
            for record in await self._containerd.link.call(lambda service: service.images())
            # A pull would turn a spare into an image that pods can use.
            if record.spare_of is None and not record.is_imported and (name := record.reference) is not None
            if name.tag is None and (not mirrored or name.registry in mirrored)
        ]
        per_registry = {name.registry: name for name in images}
        per_repository = {(name.registry, name.repository): name for name in images}
        return [*dict.fromkeys([*per_registry.values(), *per_repository.values()])][:MAX_IMAGES]

    async def _test_default(self, evidence: _Evidence) -> None:
        config, connected = self._config, trio.Event()

        async def hang_up(_stream: trio.SocketStream) -> None:
            connected.set()

        host = urlsplit(mirror_url(config.registry_listen)).hostname or ""
        async with trio.open_nursery() as nursery:
            (listener,) = await nursery.start(partial(trio.serve_tcp, hang_up, 0, host=host))
            address = Address(host, listener.socket.getsockname()[1])
            was_requested, error = await self._pull(Reference(str(address), "spegel-gossip", "test", None))
            was_reached = connected.is_set()
            doubt = await run_in_thread(self._obstacle, address)
            nursery.cancel_scope.cancel()
        if was_requested and was_reached:
            evidence.reached.add(DEFAULT_FOLDER)
        elif was_reached and not config.write_hosts:
            evidence.doubts[DEFAULT_FOLDER] = BYPASSED
        elif was_reached:
            summary = f"{BYPASSED}: a test pull went straight to its registry"
            evidence.failures.append(Check.HOSTS_READ.fail(summary, "check containerd's config_path"))
        elif error and (error.problem in _NO_VERDICT or not was_requested):
            evidence.doubts[DEFAULT_FOLDER] = error.detail
        elif doubt:
            evidence.doubts[DEFAULT_FOLDER] = doubt
        else:
            summary = f"{_BROKEN} a registry that has no hosts.toml of its own"
            remedy = f'put `server = ""` at the top of {DEFAULT_FOLDER}/hosts.toml, or uninstall the mirror'
            evidence.failures.append(Check.PULL.fail(summary, remedy))

    def _obstacle(self, listener: Address) -> str:
        """Return why containerd may miss the listener although pulls work, or "". This call blocks."""
        if has_other_hosts(self._config.hosts_dir.directories, self._config.mirror, str(listener)):
            return "the file sends pulls to other hosts"
        if not is_loopback(listener.host) or check_port(listener) is not None:
            return f"a proxy or firewall may keep containerd from {listener}"
        return ""

    async def _test_image(self, image: Reference, evidence: _Evidence) -> None:
        was_requested, error = await self._pull(image)
        if error is None and was_requested:
            evidence.reached.add(image.registry)
        elif error is None:
            evidence.doubts[image.registry] = BYPASSED
        elif error.problem in _NO_VERDICT or not was_requested:
            evidence.doubts[image.registry] = error.detail
        elif doubt := await self._other_cause(image, error):
            evidence.doubts[image.registry] = doubt
        else:
            summary = f"{_BROKEN} {image.registry}, which has the image: {error.detail}"
            remedy = f"check `server` in the hosts.toml for {image.registry}, and containerd's log"
            evidence.failures.append(Check.PULL.fail(summary, remedy))

    async def _other_cause(self, image: Reference, error: PullFailedError) -> str:
        """Return why a pull would also fail without the mirror, or "" if the registry serves the image."""
        with trio.move_on_after(PROBE_TIMEOUT):
            result = await self._probe(image)
            if result.outcome is ProbeOutcome.DENIED or error.problem is PullProblem.UNAUTHORISED:
                return "it requires a pull secret, which only the kubelet has"
            return "" if result.outcome is ProbeOutcome.FOUND else result.detail or error.detail
        return "it does not respond"

    async def _pull(self, name: Reference) -> tuple[bool, PullFailedError | None]:
        """Have containerd pull a name. Return whether it asked the mirror, and the pull's error."""
        self._was_requested[name], error = False, None
        try:
            with trio.fail_after(TEST_PULL_TIMEOUT):
                await self._containerd.puller.pull(name)
        except trio.TooSlowError:
            error = PullFailedError(PullProblem.TIMED_OUT, f"no result within {TEST_PULL_TIMEOUT:g} s")
        except PullFailedError as exc:
            error = exc
        finally:
            was_requested = self._was_requested.pop(name)
        return was_requested, error
