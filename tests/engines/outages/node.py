"""The real resolver between a model of containerd and `Registry`. The cluster holds every image."""

from dataclasses import dataclass
from types import SimpleNamespace

import trio

from engines.outages.registry import HOST
from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.endpoint.resolve.dial import RuntimeView
from spegel_gossip.endpoint.resolve.probe import Progress
from spegel_gossip.endpoint.resolve.prober import RegistryProber
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.responses import DeferredToRegistryError, RegistryDownError
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.pullpath.second_opinion import ContainerdOpinion
from spegel_gossip.pullpath.testpull import Result

TIMEOUT = 30.0
"""Seconds for which containerd waits for a connection or a response, also from the mirror."""

TRIES_AFTER_SILENCE = 3

_IMAGE = images.image(1, [0])
_ROOT = Digest.parse(_IMAGE.root.digest)
_ENDPOINTS = [RegistryEndpoint(f"http://{HOST}/v2")]
_TEST_RESULTS = {"5xx": Result.SERVER_ERROR, "slow 5xx": Result.SERVER_ERROR, "429": Result.ANSWERED}


@dataclass(frozen=True)
class Attempt:
    repository: str
    has_secret: bool
    retry: int

    resolver: str | None
    """"cluster", "registry", or None if the pull has failed."""

    began_at: float

    decided_at: float
    """When the mirror responded."""


class _Facts(dict):
    own, known, publish = dict.get, dict.get, dict.__setitem__
    hold = release = staticmethod(lambda _topic: None)

    def withdraw(self, key):
        self.pop(key, None)

    async def lookup(self, key):
        return self.get(key)


def _wall_clock():
    return 1e9 + trio.current_time()


class Node:
    def __init__(self, registry, *, has_cri=True):
        self.registry, self.attempts, self.test_pulls = registry, [], 0
        store, view, self._sources = MemoryStore(), RuntimeView(_ENDPOINTS, {}), set()
        store.add_blob(_IMAGE.root.head)
        prober, hosts = RegistryProber(lambda _: view), SimpleNamespace(endpoints=_ENDPOINTS)
        hosts.mirror_has_dial_timeout = False
        path = SimpleNamespace(is_network_hidden=lambda: has_cri, hosts=lambda _: hosts, view=lambda _: view)
        self._manifests = Manifests(store=store, fetcher=None)
        self.resolver = Resolver(
            store=store,
            router=None,
            facts=_Facts(),
            probe=prober.probe,
            endpoints_of=prober.endpoints_of,
            second_opinion=ContainerdOpinion(path, SimpleNamespace(pull=self._test_pull)).ask,
            is_declared_down=lambda _: False,
            pull_sources=self._pull_sources,
            platform=Platform("linux", "amd64"),
            filters=ContentFilter(),
            config=RegistryConfig(),
            wall_clock=_wall_clock,
            clock_offset=lambda: 0.0,
            saved_times={},
        )

    async def _pull_sources(self, _digest):
        return self._sources

    async def pull(self, repository, *, has_secret=True, retry=0):
        name, began_at = Reference(HOST, repository, "v1", None), trio.current_time()
        if f"{HOST}/{repository}" not in self._sources:
            self._sources.add(f"{HOST}/{repository}")
            self.resolver.catalog.confirm(name, _ROOT, 1)
            self.resolver.scope.add(name, _ROOT)
        try:
            with trio.fail_after(TIMEOUT):
                await self.resolver.resolve(name, self._manifests, may_hang=False)
            resolver, decided_at = "cluster", trio.current_time()
        except (DeferredToRegistryError, RegistryDownError):
            decided_at = trio.current_time()
            resolver = "registry" if await self._ask_registry(repository, has_secret) else None
        if resolver:
            await self.resolver.fetch_manifest(pinned(name, _ROOT), _ROOT, self._manifests)
            await trio.sleep(0.05)
            await self.resolver.on_content(ImageChanged(name, _ROOT, _wall_clock()))
        self.attempts.append(Attempt(repository, has_secret, retry, resolver, began_at, decided_at))
        return resolver

    async def _ask_registry(self, repository, has_secret):
        for step in ("DNS", "connect", "challenge", "token", "manifest"):
            for _ in range(TRIES_AFTER_SILENCE):
                with trio.move_on_after(TIMEOUT):
                    if await self.registry.request(step, repository, is_guest=not has_secret):
                        return False
                    break
            else:
                return False
        return has_secret

    async def _test_pull(self, name, host, _route, *, deadline):
        self.test_pulls += 1
        with trio.move_on_at(deadline):
            for step in ("DNS", "connect", "challenge", "token", "manifest"):
                if failure := await self.registry.request(step, name.repository):
                    is_page = failure == "page" and step != "token"
                    return Result.WEB_PAGE if is_page else _TEST_RESULTS.get(failure, Result.FAILED)
                if step == "challenge" and host.failure.progress < Progress.RESPONDED:
                    return Result.GOT_FURTHER
            return Result.ANSWERED
        return Result.PENDING
