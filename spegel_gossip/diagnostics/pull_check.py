"""`doctor --pull`: proves with real pulls that containerd asks the mirror, and then the registry.

The pulls go through CRI, as the kubelet's do. The mirror declines them, and they download nothing:

- One names a temporary listener on this node as its registry, which tests `_default` without any network.
- The others name images that CRI has unpacked, by digest. Only a host behind the mirror can resolve those
  names. What containerd does after that, such as running an image verifier, says nothing about the mirror.
"""

import time
from collections.abc import AsyncIterator, Callable, Mapping, Set
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.admin.shapes import FindingsShape, finding_shape
from spegel_gossip.diagnostics.host_port import host_port_remedy
from spegel_gossip.diagnostics.mirror_use import check_port
from spegel_gossip.diagnostics.pull_errors import is_unresolved
from spegel_gossip.interfaces.pulling import PlainReply, PullFailedError, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.net.proxies import is_loopback
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.probes.results import Probe, ProbeOutcome
from spegel_gossip.pullpath.hosts.checks import BYPASSED, has_other_hosts
from spegel_gossip.pullpath.hosts.document import mirror_url
from spegel_gossip.pullpath.hosts.endpoints import read_hosts
from spegel_gossip.pullpath.hosts.plan import DEFAULT_FOLDER
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding, format_names
from spegel_gossip.util.resources import run_in_thread

# Lazy, so that an idle node does not load the gRPC stubs for snapshots.
lazy from spegel_gossip.stores.containerd.copies.unpack import Unpacker
lazy from spegel_gossip.stores.containerd.copies.unpacked import unpacked_parts

CHOICE_TIMEOUT: Final = 5.0
TEST_PULL_TIMEOUT: Final = 15.0
PROBE_TIMEOUT: Final = 8.0
"""Seconds to choose the images, for a test pull, and for the probe after a failed one.

Together they fit in one admin request.
"""

CANCEL_DELAY: Final = 1.0
"""Seconds for containerd to drop the requests of a cancelled pull."""

MAX_IMAGES: Final = 8

_NO_VERDICT: Final = {
    PullProblem.STOPPED,
    PullProblem.TIMED_OUT,
    PullProblem.UNAVAILABLE,
    PullProblem.UNSUPPORTED,
}
_BROKEN: Final = "containerd asks the mirror, but does not fall back to"
_NO_IMAGE: Final = "this node has no pulled image that is unpacked in its default snapshotter"


@dataclass(slots=True)
class _TestPull:
    parts: Set[Digest] = frozenset()
    """The image's manifests and blobs, none of which containerd should request."""

    ends_at_mirror: bool = False
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    was_requested: bool = False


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
        reasons = [f"{name}: {why}" for name, why in doubts.items()] or [_NO_IMAGE]
        unproven = "not proven that pulls reach a registry"
        return Check.PULL.warn(
            "; ".join([unproven, *reasons])
            + (f"; the fallback in {DEFAULT_FOLDER} works" if self.reached else ""),
            "start a pod with a new image to be sure, unless the cluster is air-gapped",
            cause=unproven,
        )


class PullCheck:
    def __init__(
        self,
        config: NodeConfig,
        containerd: ContainerdStore,
        probe: Probe,
        is_paused: Callable[[], bool],
        platform: Platform,
    ) -> None:
        self._platform = platform
        self._is_paused = is_paused
        self._config = config
        self._containerd = containerd
        self._probe = probe
        self._lock = trio.Lock()
        self._pulls: dict[Reference, _TestPull] = {}

    async def intercept(self, request: ManifestRequest | BlobRequest, head: Request) -> PlainReply | None:
        """Record and decline the first request of a test pull, and cancel one that begins a download."""
        if head.method == "HEAD" and (pull := self._pulls.get(request.name)) is not None:
            pull.was_requested = True
            if pull.ends_at_mirror:
                pull.scope.cancel()
                await trio.sleep(CANCEL_DELAY)
            return PlainReply.MISS
        # A download accepts one media type. Other GETs belong to resolving.
        if self._pulls and head.method == "GET" and head.headers.get("accept", "").count(",") <= 1:
            await self._stop_download(request.name)
        return None

    async def _stop_download(self, wanted: Reference) -> None:
        """The kubelet may have removed an image since it was chosen. A pod's request is only delayed."""
        pulls = [
            pull
            for name, pull in self._pulls.items()
            if wanted.digest in pull.parts and repository_of(name) == repository_of(wanted)
        ]
        for pull in pulls:
            pull.scope.cancel()
        if pulls:
            await trio.sleep(CANCEL_DELAY)

    async def run(self, _arguments: Mapping[str, str]) -> FindingsShape:
        if self._config.write_hosts and self._is_paused():
            paused = Check.PULL.warn("not proven, because the mirror is paused", "run `spegel-gossip resume`")
            return {"node": self._config.node_name, "findings": [finding_shape(paused)]}
        evidence, images = _Evidence(), await self._images()
        async with self._lock, trio.open_nursery() as nursery:
            if not self._config.mirror_registries:
                nursery.start_soon(self._test_default, evidence)
            for image, parts in images.items():
                nursery.start_soon(self._test_image, image, parts, evidence)
        return {"node": self._config.node_name, "findings": [finding_shape(evidence.verdict())]}

    async def is_asked_by_cri(self) -> bool | None:
        """Test whether CRI asks the mirror for a registry without a folder. Return None if unclear."""
        async with self._temporary_registry() as (address, connected):
            was_requested, error = await self._pull(_test_name(address), _TestPull(ends_at_mirror=True))
        if was_requested:
            return True
        has_passed_by = connected.is_set() and error is not None and is_unresolved(error)
        return False if has_passed_by else None

    async def _images(self) -> dict[Reference, Set[Digest]]:
        """Return some unpacked images, each of another repository, with their parts."""
        unpacker, names = Unpacker(self._containerd.link, wall_clock=time.time), await self._pulled_names()
        chosen: dict[Reference, Set[Digest]] = {}
        with trio.move_on_after(CHOICE_TIMEOUT):
            # Every registry gets one test before any gets a second.
            for group_of in (attrgetter("registry"), repository_of):
                for name in names:
                    is_new = all(group_of(name) != group_of(one) for one in chosen)
                    if name.digest is None or not is_new or len(chosen) >= MAX_IMAGES:
                        continue
                    if parts := await unpacked_parts(self._containerd, unpacker, name.digest, self._platform):
                        chosen[name] = parts
        return chosen

    async def _pulled_names(self) -> list[Reference]:
        """Return the names by digest that CRI has recorded for its pulls."""
        mirrored = {registry.host for registry in self._config.mirror_registries}
        return [
            name
            for record in await self._containerd.link.call(lambda service: service.images())
            # A pull would turn a spare into an image that pods can use.
            if record.spare_of is None and not record.is_imported and (name := record.reference) is not None
            if name.tag is None and (not mirrored or name.registry in mirrored)
        ]

    @asynccontextmanager
    async def _temporary_registry(self) -> AsyncIterator[tuple[Address, trio.Event]]:
        """Yield the address of a listener that hangs up, and an event that its first connection sets."""
        connected = trio.Event()

        async def hang_up(_stream: trio.SocketStream) -> None:
            connected.set()

        host = urlsplit(mirror_url(self._config.registry_listen)).hostname or ""
        if self._config.is_behind_host_port and is_loopback(host):
            # containerd cannot reach the loopback interface of a pod.
            host = self._config.advertise_address or host
        async with trio.open_nursery() as nursery:
            (listener,) = await nursery.start(partial(trio.serve_tcp, hang_up, 0, host=host))
            yield Address(host, listener.socket.getsockname()[1]), connected
            nursery.cancel_scope.cancel()

    async def _test_default(self, evidence: _Evidence) -> None:
        async with self._temporary_registry() as (address, connected):
            was_requested, error = await self._pull(_test_name(address), _TestPull())
            was_reached = connected.is_set()
            doubt = await run_in_thread(self._obstacle, address)
        if was_requested and was_reached:
            evidence.reached.add(DEFAULT_FOLDER)
        elif was_reached and not await run_in_thread(self._has_written_default):
            evidence.doubts[DEFAULT_FOLDER] = BYPASSED
        elif was_reached:
            summary = f"{BYPASSED}: a test pull went straight to its registry"
            remedy = "check containerd's config_path"
            if self._config.is_behind_host_port:
                remedy = f"{host_port_remedy(self._config)}; if it is served, {remedy}"
            evidence.failures.append(Check.HOSTS_READ.fail(summary, remedy))
        elif error and (error.problem in _NO_VERDICT or not was_requested):
            evidence.doubts[DEFAULT_FOLDER] = error.detail
        elif doubt:
            evidence.doubts[DEFAULT_FOLDER] = doubt
        else:
            summary = f"{_BROKEN} a registry that has no hosts.toml of its own"
            remedy = f'put `server = ""` at the top of {DEFAULT_FOLDER}/hosts.toml, or uninstall the mirror'
            evidence.failures.append(Check.PULL.fail(summary, remedy))

    def _has_written_default(self) -> bool:
        """The check hosts-written says why a mirror has stayed out of `_default`. This call blocks."""
        config = self._config
        hosts = read_hosts(config.hosts_dir.directories, config.mirror, DEFAULT_FOLDER)
        return config.write_hosts and hosts.has_mirror

    def _obstacle(self, listener: Address) -> str:
        """Return why containerd may miss the listener although pulls work, or "". This call blocks."""
        if has_other_hosts(self._config.hosts_dir.directories, self._config.mirror, str(listener)):
            return "the file sends pulls to other hosts"
        if not is_loopback(listener.host) or check_port(listener) is not None:
            return f"a proxy or firewall may keep containerd from {listener}"
        return ""

    async def _test_image(self, image: Reference, parts: Set[Digest], evidence: _Evidence) -> None:
        was_requested, error = await self._pull(image, _TestPull(parts))
        is_resolved = error is None or not (error.problem in _NO_VERDICT or is_unresolved(error))
        if is_resolved and was_requested:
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

    async def _pull(self, name: Reference, pull: _TestPull) -> tuple[bool, PullFailedError | None]:
        """Have containerd pull a name. Return whether it asked the mirror, and the pull's error."""
        self._pulls[name] = pull
        error = None
        try:
            with trio.fail_after(TEST_PULL_TIMEOUT), pull.scope:
                await self._containerd.puller.pull(name)
            if pull.scope.cancelled_caught:
                error = PullFailedError(PullProblem.STOPPED, "the test pull was stopped before a download")
        except trio.TooSlowError:
            error = PullFailedError(PullProblem.TIMED_OUT, f"no result within {TEST_PULL_TIMEOUT:g} s")
        except PullFailedError as exc:
            error = exc
        finally:
            del self._pulls[name]
        return pull.was_requested, error


def _test_name(registry: Address) -> Reference:
    return Reference(str(registry), "spegel-gossip", "test", None)
