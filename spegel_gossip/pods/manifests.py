"""Loads a manifest for a pod, so that the cluster downloads it from the registry only once."""

from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from spegel_gossip.endpoint.manifests import ManifestLru, describe_manifest
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import ContentStore, local_document
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.interfaces.keys import RepositoryBlob
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.interfaces.routing import Repositories
from spegel_gossip.pods import metrics
from spegel_gossip.pods.allowances import Allowance
from spegel_gossip.pods.background import Background
from spegel_gossip.pods.public_registry import PublicRegistry
from spegel_gossip.pods.sources import Part, PartSources, PeerSource
from spegel_gossip.swarm.schedule import BOUND
from spegel_gossip.transfer.requests import MANIFESTS_PATH, HolderFailedError, manifest_from

ARRIVING_MANIFESTS_PATH: Final = "/bases/manifests/"

MAX_LOADS: Final = 64
"""Manifests that are downloaded at once. At the limit, another is left to the registry."""


@dataclass(slots=True)
class _Load:
    result: VerifiedManifest | SpegelGossipError = field(
        default_factory=lambda: DeferredToRegistryError(DeclineReason.NO_SOURCE)
    )
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(eq=False, kw_only=True)
class PodManifests:
    store: ContentStore
    repositories: Repositories
    sources: PartSources
    registry: PublicRegistry
    background: Background

    def __post_init__(self) -> None:
        self._cache = ManifestLru()
        self._loads: dict[RepositoryBlob, _Load] = {}

    async def get(self, part: Part, allowance: Allowance | None) -> VerifiedManifest:
        """Return a manifest. Without a client's `allowance`, only the cluster is asked.

        Raises:
            DeferredToRegistryError, NotAManifestError: the client must ask the registry.
        """
        if (manifest := await self._stored(part.key)) is not None:
            return manifest
        if (load := self._loads.get(part.key)) is None:
            if len(self._loads) >= MAX_LOADS:
                raise DeferredToRegistryError(DeclineReason.BUSY)
            load = self._loads[part.key] = _Load()
            self.background.start_soon(partial(self._run, load, part, allowance))
        await load.done.wait()
        if isinstance(load.result, SpegelGossipError):
            raise load.result
        return load.result

    async def on_this_node(self, key: RepositoryBlob) -> VerifiedManifest | None:
        """Return a manifest that this node has, or is downloading."""
        if (load := self._loads.get(key)) is None:
            return await self._stored(key)
        await load.done.wait()
        return load.result if isinstance(load.result, VerifiedManifest) else None

    async def _stored(self, key: RepositoryBlob) -> VerifiedManifest | None:
        if key.digest in self.store.blobs() and self.repositories.has_provenance(key.repository, key.digest):
            content = await local_document(self.store, key.digest)
            if content is not None:
                return describe_manifest(key.digest, content, is_local=True)
        return self._cache.get(key)

    async def _run(self, load: _Load, part: Part, allowance: Allowance | None) -> None:
        try:
            load.result = manifest = await self._download(part, allowance)
            self._cache.put(part.key, manifest)
            self.repositories.received(part.key.repository, part.digest)
        except SpegelGossipError as exc:
            load.result = exc
        finally:
            del self._loads[part.key]
            load.done.set()

    async def _download(self, part: Part, allowance: Allowance | None) -> VerifiedManifest:
        failure = DeferredToRegistryError(DeclineReason.NO_SOURCE)
        async with aclosing(self.sources.in_order(part)) as sources:
            async for source in sources:
                if source is not None:
                    try:
                        return await self._from_peer(part, source)
                    except HolderFailedError as exc:
                        self.sources.failed(source, exc)
                elif allowance is not None:
                    try:
                        return await self._from_registry(part, allowance)
                    except DeferredToRegistryError as exc:
                        failure = exc
        raise failure

    async def _from_peer(self, part: Part, source: PeerSource) -> VerifiedManifest:
        peers = self.sources.peers
        path = f"{ARRIVING_MANIFESTS_PATH}{part.key.repository}/" if source.is_claimant else MANIFESTS_PATH
        time_limit = peers.stretched(BOUND if source.is_claimant else peers.config.first_byte_timeout)
        content = await manifest_from(
            part.digest, peers.client, source.peer, time_limit=time_limit, path=path
        )
        metrics.FETCHED_BYTES.labels("peer").inc(len(content))
        return describe_manifest(part.digest, content, is_local=False)

    async def _from_registry(self, part: Part, allowance: Allowance) -> VerifiedManifest:
        if not allowance.take_pull(trio.current_time()):
            raise DeferredToRegistryError(DeclineReason.CLIENT_LIMIT)
        result, content = await self.registry.download_manifest(part.name)
        if not content:
            allowance.return_pull()
        if not part.digest.matches(content):
            raise DeferredToRegistryError(DeclineReason.NO_SOURCE, result.detail)
        manifest = describe_manifest(part.digest, content, is_local=False)
        if manifest.is_index:
            allowance.return_pull()
        return manifest
