"""The real resolver of a node without peers, on trio's clock. One image stands for every name."""

import trio

from fakes.memory_facts import MemoryFacts
from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.interfaces.declines import DeferredToRegistryError, RegistryDownError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import pinned, repository_of
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner
from spegel_gossip.resolving.parts import make_resolver
from spegel_gossip.resolving.upstreams import Upstreams

_IMAGE = images.image(1, [0])
ROOT = Digest.parse(_IMAGE.root.digest)
LAYER = Digest.parse(_IMAGE.blobs[1].digest)
STARTED_AT = 10**9
"""The Unix time at which trio's virtual clock starts."""


def _wall_clock():
    return STARTED_AT + trio.current_time()


class LoneResolver:
    def __init__(self, config=None, *, probe, endpoints_of, second_opinion, logins=None, filters=()):
        self.is_declared_down = self.is_paused = False
        self.testimony, self.questions = [], 0
        """What the registry tells other nodes, and how often they have been asked."""
        self.witness_seconds = 0
        self.store, self._sources = MemoryStore(), set()
        self.store.add_blob(_IMAGE.root.head)
        self.manifests = Manifests(store=self.store, fetcher=None)
        catalog = Catalog(
            store=self.store,
            router=None,
            facts=MemoryFacts(),
            pull_sources=self._pull_sources,
            platform=Platform("linux", "amd64"),
            wall_clock=_wall_clock,
            clock_offset=lambda: 0.0,
            saved_times={},
        )
        upstreams = Upstreams(
            ProbeRunner(probe, endpoints_of, catalog.facts, catalog.cluster_ms, logins),
            is_declared_down=lambda _: self.is_declared_down,
            second_opinion=second_opinion,
            is_paused=lambda: self.is_paused,
        )
        self.parts = make_resolver(
            catalog=catalog,
            upstreams=upstreams,
            ask_witnesses=self._ask_witnesses,
            filters=ContentFilter.make(filters),
            config=config or RegistryConfig(),
        )
        self.resolver = self.parts.resolver

    async def _ask_witnesses(self, _name, _digest):
        self.questions += 1
        await trio.sleep(self.witness_seconds)
        return self.testimony

    async def _pull_sources(self, _digest):
        return self._sources

    def hold(self, name):
        """Record that some node has pulled `name`. Return whether that is news."""
        if repository_of(name) in self._sources:
            return False
        self._sources.add(repository_of(name))
        self.parts.catalog.confirm(name, ROOT, 1)
        self.parts.catalog.scope.add(name, ROOT)
        return True

    async def import_image(self, name):
        for blob in _IMAGE.blobs:
            self.store.add_blob(blob.head)
        await self.resolver.on_content(ImageChanged(name, ROOT, _wall_clock(), is_imported=True))

    async def is_resolved_by_cluster(self, name, *, may_hang=False, waited=0.0, login=None):
        """Send the first request of a pull."""
        try:
            await self.resolver.resolve(name, self.manifests, may_hang=may_hang, waited=waited, login=login)
        except DeferredToRegistryError, RegistryDownError:
            return False
        return True

    async def fetch_manifest(self, name):
        await self.resolver.record_download(pinned(name, ROOT), ROOT, None)
        await self.resolver.fetch_manifest(pinned(name, ROOT), ROOT, self.manifests)

    async def finish_pull(self, name):
        await self.resolver.on_content(ImageChanged(name, ROOT, _wall_clock()))
