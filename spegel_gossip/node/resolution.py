"""Builds the resolver that maps image names to digests, and the prober that checks upstream registries."""

from __future__ import annotations

import platform
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final, ParamSpec

import structlog
import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.pulling import PullFailedError, PullLogin, PullProblem
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.node.signals import AsyncSignal
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.platforms import platform_of_machine
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import ProbeOutcome, ProbeResult
from spegel_gossip.pullpath.containerd_config.checks import CRI_NAMESPACE, ConfigurationWatcher
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.own_login import OwnLogins
from spegel_gossip.pullpath.second_opinion import ContainerdOpinion
from spegel_gossip.pullpath.testpull import MAX_TEST_PULLS, PullTester
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.stores.containerd.puller import ContainerdPuller
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.util.resources import missing_resource, shortage

log = structlog.get_logger(__name__)

_Arguments = ParamSpec("_Arguments")

_PAUSED: Final = "the mirror is paused"


def make_resolver(
    config: NodeConfig,
    registry: RegistryConfig,
    store: ContentStore,
    lookup: Lookup,
    is_declared_down: Callable[[Reference], bool],
    *,
    path: PullPath,
    second_opinion: ContainerdOpinion | None,
    pull_sources: Callable[[Digest], Awaitable[set[str]]] | None,
    clock: ClusterClock,
    is_paused: Callable[[], bool],
    pause_changed: AsyncSignal[[]],
) -> Resolver:
    resolver = Resolver(
        store=store,
        router=lookup,
        facts=lookup.facts,
        probe=contain(_unless_paused(path.probe, is_paused)),
        second_opinion=None if second_opinion is None else second_opinion.ask,
        logins=second_opinion,
        endpoints_of=path.prober.endpoints_of,
        is_declared_down=is_declared_down,
        pull_sources=pull_sources,
        platform=_own_platform(),
        filters=config.content_filter,
        config=registry,
        wall_clock=clock.local,
        clock_offset=clock.offset,
        saved_times=lookup.saved_tags.resolved,
        is_paused=is_paused,
    )

    async def resume_surveys() -> None:
        resolver.upstreams.resume_surveys()

    pause_changed.connect(resume_surveys)
    return resolver


def _unless_paused(
    probe: Callable[_Arguments, Awaitable[ProbeResult]], is_paused: Callable[[], bool]
) -> Callable[_Arguments, Awaitable[ProbeResult]]:
    async def gated(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> ProbeResult:
        if not is_paused():
            return await probe(*args, **kwargs)
        await trio.lowlevel.checkpoint()
        return ProbeResult(ProbeOutcome.INCONCLUSIVE, _PAUSED)

    return gated


class _TestPuller(ContainerdPuller):
    """Has threads of its own, so that test pulls do not wait behind prefetches, and obeys a pause."""

    def __init__(self, config: NodeConfig, store: ContainerdStore, is_paused: Callable[[], bool]) -> None:
        super().__init__(config.containerd, store.link, max_threads=MAX_TEST_PULLS)
        self._is_paused = is_paused

    async def pull(self, image: Reference, login: PullLogin | None = None) -> None:
        if self._is_paused():
            raise PullFailedError(PullProblem.UNAVAILABLE, _PAUSED)
        await super().pull(image, login)


def make_pull_path(config: NodeConfig, configuration: ConfigurationWatcher | None) -> PullPath:
    is_cri = config.containerd_namespace == CRI_NAMESPACE
    return PullPath(
        hosts_dirs=config.hosts_dir.directories,
        mirror=config.mirror,
        containerd_address=config.containerd_address,
        configuration=configuration.latest if configuration and is_cri else None,
    )


def make_second_opinion(
    config: NodeConfig, path: PullPath, store: ContainerdStore, is_paused: Callable[[], bool]
) -> ContainerdOpinion:
    puller = _TestPuller(config, store, is_paused)
    return ContainerdOpinion(path, PullTester(puller, path.mirror.port), OwnLogins(path).of)


def watch_configuration(config: NodeConfig, store: ContainerdStore) -> ConfigurationWatcher:
    writes_for_cri = config.write_hosts and config.containerd_namespace == CRI_NAMESPACE
    directories = config.hosts_dir.directories if writes_for_cri else ()
    return ConfigurationWatcher(
        store.link, config.containerd.address, directories, keeps_layers=config.keep_layers
    )


def contain(
    probe: Callable[_Arguments, Awaitable[ProbeResult]],
) -> Callable[_Arguments, Coroutine[None, None, ProbeResult]]:
    """Make a probe inconclusive if this node is at fault, which must not look like an outage."""

    async def contained(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> ProbeResult:
        try:
            result = await probe(*args, **kwargs)
            if not (result.outcome.is_failure and shortage().is_acute()):
                return result
        except Exception as exc:
            if not missing_resource(exc):
                log.exception("unhandled exception in a registry probe")
        return ProbeResult(
            ProbeOutcome.INCONCLUSIVE, "the mirror could not complete its probe of the registry"
        )

    return contained


def _own_platform() -> Platform:
    try:
        return platform_of_machine(platform.machine())
    except ConfigError:
        return Platform("linux", platform.machine())
