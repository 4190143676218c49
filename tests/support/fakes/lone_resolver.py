"""The real resolver of a node without peers, on trio's clock. One image stands for every name."""

import trio

from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.endpoint.resolve.catalog import Catalog
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.resolve.upstreams import Upstreams
from spegel_gossip.endpoint.responses import DeferredToRegistryError, RegistryDownError
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import pinned, repository_of

_IMAGE = images.image(1, [0])
ROOT = Digest.parse(_IMAGE.root.digest)
LAYER = Digest.parse(_IMAGE.blobs[1].digest)


class _Facts(dict):
    own, known, publish = dict.get, dict.get, dict.__setitem__
    hold = release = staticmethod(lambda _topic: None)

    def withdraw(self, key):
        self.pop(key, None)

    def shared(self, topic):
        return [(key, fact) for key, fact in self.items() if key.topic == topic]

    async def lookup(self, key):
        return self.get(key)


def _wall_clock():
    return 1e9 + trio.current_time()


class LoneResolver:
    def __init__(self, config=None, *, probe, endpoints_of, second_opinion, logins=None):
        self._store, self._sources = MemoryStore(), set()
        self._store.add_blob(_IMAGE.root.head)
        self._manifests = Manifests(store=self._store, fetcher=None)
        catalog = Catalog(
            store=self._store,
            router=None,
            facts=_Facts(),
            pull_sources=self._pull_sources,
            platform=Platform("linux", "amd64"),
            wall_clock=_wall_clock,
            clock_offset=lambda: 0.0,
            saved_times={},
        )
        upstreams = Upstreams(
            ProbeRunner(probe, endpoints_of, catalog.facts, catalog.cluster_ms, logins),
            is_declared_down=lambda _: False,
            second_opinion=second_opinion,
            is_paused=lambda: False,
        )
        self.resolver = Resolver(
            catalog=catalog, upstreams=upstreams, filters=ContentFilter(), config=config or RegistryConfig()
        )

    async def _pull_sources(self, _digest):
        return self._sources

    def hold(self, name):
        """Record that some node has pulled `name`. Return whether that is news."""
        if repository_of(name) in self._sources:
            return False
        self._sources.add(repository_of(name))
        self.resolver.catalog.confirm(name, ROOT, 1)
        self.resolver.scope.add(name, ROOT)
        return True

    async def import_image(self, name):
        for blob in _IMAGE.blobs:
            self._store.add_blob(blob.head)
        await self.resolver.on_content(ImageChanged(name, ROOT, _wall_clock(), is_imported=True))

    async def is_resolved_by_cluster(self, name, *, may_hang=False, login=None):
        """Send the first request of a pull."""
        try:
            await self.resolver.resolve(name, self._manifests, may_hang=may_hang, login=login)
        except (DeferredToRegistryError, RegistryDownError):
            return False
        return True

    async def fetch_manifest(self, name):
        await self.resolver.fetch_manifest(pinned(name, ROOT), ROOT, self._manifests)

    async def finish_pull(self, name):
        await self.resolver.on_content(ImageChanged(name, ROOT, _wall_clock()))
