"""Publishes whether each local image was pulled, imported or retagged, and looks up images by name.

Nodes share this information as *facts*: small versioned values in the cluster's directory.
"""

import json
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

import trio

from spegel_gossip.admission.names import Origin, is_outdated
from spegel_gossip.interfaces.content import (
    ContentStore,
    ContentStoreError,
    ImageChanged,
    local_document,
    pull_source,
    walk_local,
)
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts, RoutingError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Manifest, ManifestKind, Platform
from spegel_gossip.oci.platforms import normalize
from spegel_gossip.oci.reference import Reference, TagName, pinned
from spegel_gossip.resolving.candidates import PULLED_RANK, RETAGGED_RANK, Candidate, choose
from spegel_gossip.resolving.scope import ManifestScope

type PullSources = Callable[[Digest], Awaitable[Collection[str]]]
"""A callback that returns the `host/repository` names (without ports) that a manifest was pulled from."""

_ANY_PLATFORM: Final = ""
_ARM_VARIANTS: Final = ("v5", "v6", "v7")


class HolderLookups(Protocol):
    """The part of `Router` that tells whether anything is held. Each lookup raises `RoutingError` if not."""

    async def lookup(self, key: Digest, /) -> object: ...

    async def lookup_tag(self, name: TagName, /) -> object: ...


@dataclass(slots=True, kw_only=True)
class Catalog:
    store: ContentStore
    router: HolderLookups
    facts: Facts
    platform: Platform

    wall_clock: Callable[[], float]
    clock_offset: Callable[[], float]
    """Returns the seconds by which the cluster's clock is ahead of `wall_clock`, which the store uses too."""

    saved_times: Mapping[tuple[TagName, Digest], int]
    """When the registry resolved the local tags (Unix ms), according to a release before 0.5.0."""

    pull_sources: PullSources | None
    """None if the store does not record where manifests were pulled from."""

    scope: ManifestScope = field(init=False)
    started_at: float = field(init=False)

    def __post_init__(self) -> None:
        self.scope = ManifestScope(self.facts)
        self.started_at = self.wall_clock()

    def unix_ms(self) -> int:
        return int(self.wall_clock() * 1000)

    def cluster_ms(self, local_time: float | None = None) -> int:
        """Convert a Unix time on this node's clock, by default the present, to the cluster's clock."""
        return int(1000 * ((self.wall_clock() if local_time is None else local_time) + self.clock_offset()))

    def next_version(self, name: Reference, known: Iterable[Candidate]) -> int:
        """Return the time to record if the registry resolves `name` now.

        The result exceeds the times of the `known` images, so the order holds even if a clock is wrong.
        """
        own = self.facts.own(FactKey(FactKind.CONFIRMED, str(name))) or Fact(0)
        return max(self.cluster_ms(), own.version + 1, *(image.version + 1 for image in known))

    # -- the cluster's images -------------------------------------------------------------------

    async def find(self, name: Reference) -> list[Candidate]:
        """Return the images that `name` could resolve to, best first."""
        found: list[Candidate] = []
        probed: Fact | None = None

        async def look_up_probe() -> None:
            nonlocal probed
            probed = await self.facts.lookup(_probed_key(name))

        async def look_up(kind: FactKind, platform: str = _ANY_PLATFORM) -> None:
            fact = await self.facts.lookup(FactKey(kind, str(name), platform))
            if fact is not None and (candidate := Candidate.of_fact(kind, fact)) is not None:
                found.append(candidate)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(look_up, FactKind.CONFIRMED)
            if name.tag_name is None:
                nursery.start_soon(look_up, FactKind.LOCAL)
            else:
                nursery.start_soon(look_up, FactKind.PRESUMED)
                nursery.start_soon(look_up_probe)
                for platform in _runnable_on(self.platform):
                    nursery.start_soon(look_up, FactKind.HELD, platform)
        if not found:
            return [] if name.digest is None else [Candidate(name.digest)]
        # Responses arrive in any order, and every node must break a tie in the same way.
        found.sort(key=lambda candidate: candidate.digest, reverse=True)
        return [_beside_probe(candidate, probed) for candidate in choose(found)]

    def contradict(self, name: Reference, probed: Digest, known: Sequence[Candidate]) -> None:
        """Publish that a probe has seen a tag point to `probed` instead of the best `known` image."""
        self.facts.publish(_probed_key(name), Fact(self.next_version(name, known), probed))

    def current(self, name: Reference, digest: Digest) -> tuple[Digest, int]:
        """Return the digest that a local image's tag means now, and since when. No peer is asked."""
        local = self.facts.own(_local_key(name, digest))
        found = [Candidate(digest, rank=PULLED_RANK if local is None else local.version)]
        for kind in (FactKind.CONFIRMED, FactKind.PRESUMED):
            fact = self.facts.known(FactKey(kind, str(name)))
            if fact is not None and (candidate := Candidate.of_fact(kind, fact)) is not None:
                found.append(candidate)
        best = choose(found)[0]
        # An import hides no other import, because each serves only its own platforms.
        is_dated = any(one.confirmed_at_ms for one in found)
        return best.digest, best.version if is_dated else 0

    async def is_held(self, tag: TagName, digest: Digest) -> bool:
        """Return whether a node has a complete image with the tag, and a node has the manifest `digest`."""
        try:
            if tag not in self.store.tags():
                await self.router.lookup_tag(tag)
            if digest not in self.store.blobs():
                await self.router.lookup(digest)
        except RoutingError:
            return False
        return True

    def adopt(self, name: Reference, candidate: Candidate) -> None:
        """Publish this node's own record of how and when an image entered the cluster.

        This is called when the node pulls the image from peers. The information then survives if the node
        that first published it leaves.
        """
        if candidate.confirmed_at_ms and candidate.is_presumed:
            self.publish_estimate(name, candidate.digest, candidate.confirmed_at_ms)
        elif candidate.confirmed_at_ms:
            self.confirm(name, candidate.digest, candidate.confirmed_at_ms)
        elif candidate.origin is not Origin.PULLED:
            self.facts.publish(_local_key(name, candidate.digest), Fact(candidate.rank, candidate.digest))

    async def expect_spare(self, name: Reference, digest: Digest) -> None:
        """Prepare to store an extra copy of an image on this node for `--min-copies`.

        This node looks up how and when the image entered the cluster, and publishes that information too.
        `digest` identifies the copied image, even if the tag now points to another.
        """
        if (local := await self.facts.lookup(_local_key(name, digest))) is not None:
            self.facts.publish(_local_key(name, digest), local)
        await self.copy_confirmation(name, digest)

    async def copy_confirmation(self, name: Reference, digest: Digest) -> None:
        """Copy the cluster's record of the digest that the upstream registry last returned for `name`.

        This node publishes the copy, so the record survives if the node that pulled the image leaves. If the
        pull of `digest` has only an estimated time, that is copied too, so that the tag does not revert to an
        older image.
        """
        presumed = await self.facts.lookup(FactKey(FactKind.PRESUMED, str(name)))
        if presumed is not None and presumed.digest == digest:
            self.publish_estimate(name, digest, presumed.version)
        confirmed = await self.facts.lookup(FactKey(FactKind.CONFIRMED, str(name)))
        if confirmed is not None:
            self.confirm(name, confirmed.digest, confirmed.version)

    # -- this node's images ---------------------------------------------------------------------

    def confirm(self, name: Reference, digest: Digest, at_ms: int) -> None:
        """Publish a record that the upstream registry resolved `name` to `digest` at Unix time `at_ms`.

        Only a pull can show that, and never a probe. The record is kept after the image is deleted, so that
        the tag never reverts to an older digest.
        """
        self.facts.withdraw(_local_key(name, digest))
        for subject in (name, pinned(name, digest)):
            key = FactKey(FactKind.CONFIRMED, str(subject))
            if at_ms >= (self.facts.own(key) or Fact(0)).version:
                self.facts.publish(key, Fact(at_ms, digest))

    def publish_estimate(self, name: Reference, digest: Digest, at_ms: int) -> None:
        """Publish the estimated time at which a tag was pulled, for a pull that the mirror did not see.

        The estimate comes from the image's timestamp, which containerd also updates when a label changes.
        Later estimates for the same digest are therefore ignored.
        """
        key = FactKey(FactKind.PRESUMED, str(name))
        known = self.facts.own(key)
        if name.tag is not None and (known is None or known.digest != digest):
            self.facts.publish(key, Fact(at_ms, digest))

    def record_unseen_pull(self, image: ImageChanged, *, has_other_tag: bool) -> None:
        """Estimate and publish when an image was pulled, if the mirror did not see the pull.

        Such a pull ran before the mirror started, ran under an older release, or bypassed the mirror. Nothing
        is published if this node already knows where the digest came from, because the image may only have
        been retagged with `ctr images tag`.
        """
        if self._is_confirmed(image) or self.facts.own(_local_key(image.name, image.digest)):
            return
        if saved_at_ms := self._saved_time(image):
            (self.publish_estimate if has_other_tag else self.confirm)(image.name, image.digest, saved_at_ms)
        elif not has_other_tag:
            self.publish_estimate(image.name, image.digest, self.cluster_ms(image.updated_at))

    async def origin_in_store(self, image: ImageChanged, *, was_deferred: bool = False) -> Origin:
        """Return how an image got into the local store: by a pull, an import or a retag.

        An image that was imported on a peer and copied from there counts as pulled. `was_deferred` is whether
        the mirror has just left the name to the registry, which is the only sign of a pull in some stores.
        """
        if image.is_imported:
            return Origin.IMPORTED  # k3s labels the content of its imports as if it had been pulled
        if image.is_spare:
            return Origin.PULLED
        if self.pull_sources is None:
            is_pulled = was_deferred or self._is_confirmed(image) or self._saved_time(image)
            return Origin.PULLED if is_pulled else Origin.IMPORTED
        try:
            sources = await self.pull_sources(image.digest)
        except ContentStoreError:
            return Origin.PULLED
        if pull_source(image.name) in sources:
            return Origin.PULLED
        return Origin.RETAGGED if sources else Origin.IMPORTED

    async def describe(self, image: ImageChanged, origin: Origin) -> dict[FactKey, Fact]:
        """Announce a local image's manifests and origin to the cluster, and return its tag records.

        The tag records map the image's tag to its digest. The caller must publish them.

        The image may lack layers, because containerd does not download a layer that it has already unpacked.
        """
        visits = await walk_local(self.store, image.digest)
        manifests = {visit.digest: visit.manifest for visit in visits if visit.manifest is not None}
        held = self.store.blobs()
        for digest in manifests.keys() & held.keys():
            self.scope.add(image.name, digest)
        if not manifests:
            return {}
        rank = await self._record_origin(image, origin)
        if image.name.tag is None:
            return {}
        if rank == PULLED_RANK:
            return {FactKey(FactKind.HELD, str(image.name)): Fact(rank, image.digest)}
        facts = {}
        for manifest in manifests.values():
            if manifest.kind is not ManifestKind.INDEX:
                # Rank an incomplete import like a pulled image, so that a working registry still resolves the
                # tag.
                is_complete = all(child.digest in held for child in manifest.children)
                key = FactKey(FactKind.HELD, str(image.name), await self._platform_of(manifest))
                facts[key] = Fact(rank if is_complete else min(rank, PULLED_RANK), image.digest)
        has_platforms = any(key.platform for key in facts)
        return {key: fact for key, fact in facts.items() if key.platform or not has_platforms}

    async def _record_origin(self, image: ImageChanged, origin: Origin) -> int:
        """Tell the cluster if an image was imported or retagged, and return the image's rank.

        If several images share a tag that the upstream registry has never resolved, the highest rank wins.
        """
        key = _local_key(image.name, image.digest)
        if origin is Origin.IMPORTED:
            await self._record_import(image)
        elif origin is Origin.RETAGGED and self.facts.own(key) is None:
            self.facts.publish(key, Fact(RETAGGED_RANK, image.digest))
        local = self.facts.own(key)
        return PULLED_RANK if local is None else local.version

    async def _record_import(self, image: ImageChanged) -> None:
        """Rank an import once, by its time and above the images that had its tag before."""
        key = _local_key(image.name, image.digest)
        stored_at_ms = int(image.updated_at * 1000)
        ranked_key = FactKey(FactKind.IMPORTED, key.subject)
        ranked_at_ms = (self.facts.own(ranked_key) or Fact(0)).version
        if self.facts.own(key) is not None and 0 < stored_at_ms <= ranked_at_ms:
            return
        known = await self.find(image.name) if image.updated_at >= self.started_at else []
        rank = max(self.cluster_ms(image.updated_at), PULLED_RANK + 1, *(one.version + 1 for one in known))
        self.facts.publish(key, Fact(rank, image.digest))
        self.facts.publish(ranked_key, Fact(max(0, stored_at_ms)))

    def is_import(self, image: ImageChanged) -> bool:
        """Return whether a local image was imported or retagged, on this node or on the peer that sent it."""
        return self.facts.own(_local_key(image.name, image.digest)) is not None

    def _is_confirmed(self, image: ImageChanged) -> bool:
        return self.facts.own(FactKey(FactKind.CONFIRMED, str(pinned(image.name, image.digest)))) is not None

    def _saved_time(self, image: ImageChanged) -> int:
        tag = image.name.tag_name
        return 0 if tag is None else self.saved_times.get((tag, image.digest), 0)

    async def _platform_of(self, manifest: Manifest) -> str:
        """Read an image's platform from its config. Non-image artifacts match every platform."""
        if manifest.kind is not ManifestKind.IMAGE or manifest.config is None:
            return _ANY_PLATFORM
        try:
            config = json.loads(await local_document(self.store, manifest.config.digest) or b"")
            if not config.get("architecture"):
                return _ANY_PLATFORM
            return _platform_key(
                Platform(config.get("os") or "linux", config["architecture"], config.get("variant") or "")
            )
        except ValueError, AttributeError, RecursionError:
            return "unknown/unknown"


def _runnable_on(platform: Platform) -> set[str]:
    normal = normalize(platform)
    older = (replace(normal, variant=variant) for variant in _ARM_VARIANTS if variant < normal.variant)
    return {_ANY_PLATFORM, *map(_platform_key, (normal, *older))}


def _beside_probe(candidate: Candidate, probed: Fact | None) -> Candidate:
    if probed and is_outdated(
        candidate.digest, known_at=candidate.version, probed=probed.digest, probed_at=probed.version
    ):
        return replace(candidate, contradicted_at_ms=probed.version)
    return candidate


def _probed_key(name: Reference) -> FactKey:
    return FactKey(FactKind.PRIVATE, f"{name} at probe")


def _local_key(name: Reference, digest: Digest) -> FactKey:
    return FactKey(FactKind.LOCAL, str(pinned(name, digest)))


def _platform_key(platform: Platform) -> str:
    normal = normalize(platform)
    # Only on 32-bit ARM does the machine name tell which variants a node can run.
    if normal.architecture != "arm":
        normal = replace(normal, variant="")
    return str(normal).encode("ascii", "replace").decode()
