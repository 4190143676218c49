"""Follows the images in this node's store, matches them to pulls, and publishes the facts about them."""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission.names import Origin, covers_outages, needs_public_images
from spegel_gossip.interfaces.content import (
    AvailabilityChanged,
    BlobAdded,
    BlobRemoved,
    ContentEvent,
    ForeignImageStored,
    ImageChanged,
    ImageRemoved,
    TagChanged,
    TagRemoved,
    local_manifest,
    walk_local,
)
from spegel_gossip.interfaces.facts import Fact, FactKey
from spegel_gossip.ledger.attempts import Attempts, Probed
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.platforms import choose
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.resolving.new_logins import NewLogins
from spegel_gossip.resolving.outages.access import topic_of
from spegel_gossip.resolving.outages.survey_queue import SurveyRequest
from spegel_gossip.resolving.upstreams import Upstreams

BACKLOG_WORKERS: Final = 8
"""Images that are published concurrently at startup. Each image takes a call to containerd."""


class LocalImages:
    def __init__(
        self,
        catalog: Catalog,
        upstreams: Upstreams,
        attempts: Attempts,
        new_logins: NewLogins,
        *,
        filters: ContentFilter,
        config: RegistryConfig,
    ) -> None:
        self._catalog = catalog
        self._upstreams = upstreams
        self._attempts = attempts
        self._new_logins = new_logins
        self._filters = filters
        self._config = config
        self._images: dict[Reference, ImageChanged] = {}
        self._described: set[Reference] = set()
        self._imports: dict[Reference, bool] = {}
        self._tag_counts: Counter[Reference] = Counter()
        self._published: dict[Reference, dict[FactKey, Fact]] = {}
        self._held_topics: dict[Reference, list[str]] = {}
        self._backlog: dict[Reference, ImageChanged] = {}
        self._has_backlog = trio.Event()
        self.is_publishing = False

    def has(self, image: Reference) -> bool:
        """Return whether the store has a repository's digest under any name."""
        return image in self._tag_counts or image in self._images

    def has_published(self, name: Reference, digest: Digest) -> bool:
        return name in self._described and self._images[name].digest == digest

    def imports(self) -> Mapping[Reference, bool]:
        """Return the store's imported and retagged tags, each with whether it was pulled from a peer."""
        return self._imports

    async def run(self) -> None:
        while True:
            await self._has_backlog.wait()
            self._has_backlog = trio.Event()
            async with trio.open_nursery() as workers:
                for _ in range(BACKLOG_WORKERS):
                    workers.start_soon(self._publish_backlog)
            self.is_publishing = self._has_backlog.is_set()

    async def _publish_backlog(self) -> None:
        while self._backlog:
            await self._publish(self._backlog.popitem()[1])
            await trio.lowlevel.checkpoint()

    async def on_content(self, event: ContentEvent) -> None:
        match event:
            case BlobAdded(digest, is_hidden=False):
                # Other nodes may be pulling the same image, so this does not wait for the layers.
                requested = self._attempts.manifest_stored(digest, int(1000 * self._catalog.wall_clock()))
                if requested is not None:
                    self._catalog.scope.add(requested, digest)
            case BlobRemoved(digest):
                self._catalog.scope.blob_removed(digest)
            case ImageChanged(name) if self._filters.allows_image(name):
                self._attempts.finish_served(name, event.digest)
                # The earlier topics stay until `_publish` has read the manifests, which may still need them.
                self._replace_topics(name, [*self._held_topics.get(name, ()), *self._topics(event)])
                self._forget(name)
                self._images[name] = event
                if name.tag is not None:
                    self._tag_counts[pinned(name, event.digest)] += 1
                await self._update(name)
            case ForeignImageStored(name):
                self._attempts.finish_foreign(name)
            case ImageRemoved(name):
                self._forget(name)
                self._replace_facts(name, {})
                self._replace_topics(name, [])
            case TagChanged(tag) | TagRemoved(tag):
                # The image became complete or incomplete.
                await self._update(Reference(tag.registry, tag.repository, tag.tag, None))
            case AvailabilityChanged(availability) if availability.is_connected:
                self._catalog.facts.release_restored()
            case _:
                pass

    def _forget(self, name: Reference) -> None:
        if (image := self._images.pop(name, None)) is None:
            return
        self._described.discard(name)
        self._imports.pop(name, None)
        if name.tag is not None:
            key = pinned(name, image.digest)
            self._tag_counts[key] -= 1
            if not self._tag_counts[key]:
                del self._tag_counts[key]

    async def _update(self, name: Reference) -> None:
        """Publish the current state of a local image to the cluster.

        Images that already existed at startup are published in the background, so that they do not delay the
        handling of new changes.
        """
        if (image := self._images.get(name)) is None:
            return
        if image.updated_at >= self._catalog.started_at:
            await self._publish(image)
        else:
            self._backlog[name] = image
            self._has_backlog.set()
            self.is_publishing = True

    async def _publish(self, image: ImageChanged) -> None:
        was_deferred = self._attempts.expects(image.name, image.digest, int(image.updated_at * 1000))
        origin = await self._catalog.origin_in_store(image, was_deferred=was_deferred)
        is_pulled = follows_pull = False
        # containerd also stores a maintenance page as a tag's target, before it fails the pull.
        if origin is Origin.PULLED and (root := await local_manifest(self._catalog.store, image.digest)):
            follows_pull = not image.is_spare and self._finish_pull(image, root)
            if is_pulled := self._may_survey(image):
                self._upstreams.note_pulled_image(image.name)
        if image.is_spare and needs_public_images(effective_policy(image.name, self._config)):
            # The lookup keeps a copy of the facts. The image's source may leave as soon as the spare counts.
            await self._upstreams.probes.access.is_public_image(pinned(image.name, image.digest))
        facts = await self._catalog.describe(image, origin)
        visits = await walk_local(self._catalog.store, image.digest) if self._is_covered(image.name) else []
        if self._images.get(image.name) == image:
            self._replace_facts(image.name, facts)
            manifests = [visit.digest for visit in visits if visit.manifest]
            self._replace_topics(image.name, self._topics(image, manifests))
            self._described.add(image.name)
            if not is_pulled and image.name.tag is not None and self._catalog.is_import(image):
                self._imports[image.name] = origin is Origin.PULLED and not image.is_spare
        if is_pulled:
            self._request_survey(image, follows_pull=follows_pull)

    def _request_survey(self, stored: ImageChanged, *, follows_pull: bool) -> None:
        image = pinned(stored.name, stored.digest)
        self._upstreams.surveyor.request(
            SurveyRequest(
                image=image,
                stored_at_ms=self._catalog.cluster_ms(stored.updated_at),
                asks_for_image=needs_public_images(effective_policy(stored.name, self._config)),
                follows_pull=follows_pull,
                is_stored=partial(self.has, image),
            )
        )

    def _may_survey(self, image: ImageChanged) -> bool:
        """Return whether the image came from a registry that the mirror may probe."""
        is_probed = self._is_covered(image.name)
        return self._catalog.pull_sources is not None and is_probed and not self._catalog.is_import(image)

    def _finish_pull(self, image: ImageChanged, root: Manifest) -> bool:
        """Return whether the registry has just resolved a pull of the image."""
        children = {child.digest for child in root.children}
        pull = self._attempts.finish_deferred(
            image.name, image.digest, int(image.updated_at * 1000), children=children
        )
        if pull is None:
            has_other_tag = self._tag_counts[pinned(image.name, image.digest)] > 1
            self._catalog.record_unseen_pull(image, has_other_tag=has_other_tag)
            return False
        self._catalog.confirm(image.name, image.digest, pull.version)
        if self._is_for_this_node(root):
            stored = pinned(image.name, image.digest)
            parts = [pinned(image.name, entry.descriptor.digest) for entry in root.manifests]
            self._new_logins.image_pulled(stored, parts, partial(self.has, stored))
        if pull.login is not None:
            self._upstreams.login_accepted(image.name.registry, pull.login)
            self._new_logins.pull_succeeded(pinned(image.name, image.digest), pull.login)
        if self._attempts.sees_manifests and self._is_covered(image.name):
            resolved_at_ms = self._catalog.cluster_ms(pull.decided_at_ms / 1000)
            self._upstreams.pull_succeeded(
                image.name,
                resolved_at_ms=resolved_at_ms,
                could_connect=pull.probed is not Probed.NO_CONNECTION,
            )
        return True

    def _is_for_this_node(self, root: Manifest) -> bool:
        """Return False if only another platform's image was pulled, so that a pod's pull would download."""
        if not root.manifests:
            return True
        entry = choose(root.manifests, self._catalog.platform)
        return entry is not None and entry.descriptor.digest in self._catalog.store.blobs()

    def _replace_facts(self, name: Reference, facts: dict[FactKey, Fact]) -> None:
        for key in self._published.pop(name, {}).keys() - facts.keys():
            self._catalog.facts.withdraw(key)
        for key, fact in facts.items():
            self._catalog.facts.publish(key, fact)
        if facts:
            self._published[name] = facts

    def _replace_topics(self, name: Reference, topics: Sequence[str]) -> None:
        held = list(dict.fromkeys(topics))
        for topic in held:
            self._catalog.facts.hold(topic)
        for topic in self._held_topics.pop(name, ()):
            self._catalog.facts.release(topic)
        if held:
            self._held_topics[name] = held

    def _is_covered(self, name: Reference) -> bool:
        return covers_outages(effective_policy(name, self._config))

    def _topics(self, image: ImageChanged, manifests: Sequence[Digest] = ()) -> list[str]:
        """Return the topics of the facts that decide whether a pull may get this image.

        Each of the image's `manifests` can be blocked, and has its own grants.
        """
        name = image.name
        topics = [str(name), str(pinned(name, image.digest)), repository_of(name), name.registry]
        if self._is_covered(name):
            topics += (topic_of(pinned(name, digest)) for digest in (image.digest, *manifests))
        return topics
