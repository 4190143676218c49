"""Remembers which repositories are public, which images are public, and which manifests are blocked.

A response proves something only about the host that sent it. Only the registry itself can show that a
repository is public, because a cache may serve private images to anyone. An image that a cache has served to
a guest is public only on the nodes whose hosts.toml lists that cache.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.admission import keyless, names
from spegel_gossip.interfaces.facts import NO_DIGEST, Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.probes.results import EndpointsOf, ProbeOutcome, ProbeResult
from spegel_gossip.util.concurrency import map_concurrently

_SURE: Final = Digest.of(b"refused")
"""Marks a refusal. One without the mark may come from 0.19.0, which took some unclear errors for refusals."""


@dataclass(frozen=True, slots=True)
class Access:
    """Every `image` is a repository with a digest. A new fact outranks older ones, whatever the clock."""

    facts: Facts
    endpoints_of: EndpointsOf

    asks_peers: bool = True
    """If False, the queries use only the facts that this node has published or copied."""

    async def is_public_repository(self, name: Reference) -> bool:
        """Return whether the image's repository allowed anonymous access when a node last probed it."""
        public_at_ms, private_at_ms = await self._visibility(name)
        return names.is_public_repository(admitted_at=public_at_ms, refused_at=private_at_ms)

    async def is_wholly_public(self, name: Reference) -> bool:
        """Return whether a client without the entry's key may read any digest of the repository."""
        public_at_ms, private_at_ms = await self._visibility(name)
        return keyless.may_read_repository(
            admitted_at=public_at_ms,
            refused_at=private_at_ms,
            image_refused_at=await self._latest([_any_refusal_key(name)]),
        )

    async def surveyed_at_ms(self, name: Reference) -> int:
        """Return when a node last learned whether the repository is public, or 0."""
        return max(await self._visibility(name))

    async def is_public_image(self, image: Reference) -> bool:
        # A pull waits for this, and a lookup takes a second if an owner of its fact has just died.
        queries = (self._served_at_ms, self._image_refused_at_ms, self._private_at_ms)
        served, refused, private = await map_concurrently(lambda ask: ask(image), queries, limit=len(queries))
        return names.is_public_image(served_at=served, refused_at=refused, repository_private_at=private)

    async def refused_at_ms(self, image: Reference) -> int:
        """Return when a guest was last refused the image or its repository, or 0."""
        return max(await self._image_refused_at_ms(image), await self._private_at_ms(image))

    async def surely_refused_at_ms(self, image: Reference) -> int:
        """Like `refused_at_ms`, but only for refusals with the mark `_SURE`, which need no second survey."""
        keys = [_refusal_key(image), *([_private_key(image)] if await self._private_at_ms(image) else [])]
        return max((fact.version for fact in await self._found(keys) if fact.digest == _SURE), default=0)

    async def record(self, name: Reference, result: ProbeResult, at_ms: int) -> None:
        """Publish what the registry's response to a probe shows about a repository and its image."""
        if result.endpoint is not None and result.shows_public_repository:
            key, mark = _public_key(name, result.endpoint), NO_DIGEST
        elif result.outcome is ProbeOutcome.DENIED and not result.is_block_page:
            key, mark = _private_key(name), _SURE
        else:
            return
        earlier_ms = max(await self.surveyed_at_ms(name), await self._latest([_any_refusal_key(name)]))
        self.facts.publish(key, Fact(max(at_ms, earlier_ms + 1), mark))
        if result.endpoint and result.shows_public_repository and (digest := result.digest or name.digest):
            await self.record_served(pinned(name, digest), result.endpoint, at_ms)

    async def record_served(self, image: Reference, host: RegistryEndpoint, at_ms: int) -> None:
        """Publish that a host has served an image to a request without a login."""
        if names.can_make_images_public(host):
            self.facts.publish(
                _served_key(image, host), Fact(max(at_ms, await self.refused_at_ms(image) + 1))
            )

    async def record_refused(self, image: Reference, at_ms: int) -> None:
        """Publish that a guest did not get an image. It is private or deleted, and a 404 can mean either."""
        self.facts.publish(_refusal_key(image), Fact(max(at_ms, await self._served_at_ms(image) + 1), _SURE))
        public_at_ms, private_at_ms = await self._visibility(image)
        if names.is_public_repository(admitted_at=public_at_ms, refused_at=private_at_ms):
            self.facts.publish(_any_refusal_key(image), Fact(max(at_ms, public_at_ms + 1)))

    async def is_blocked(self, manifest: Reference) -> bool:
        """Return whether the registry has refused the latest known download of a manifest.

        A blocked image may still be public, because the registry goes on resolving its name.
        """
        return _is_block(await self.facts.lookup(_block_key(manifest)))

    async def record_download(self, manifest: Reference, at_ms: int, *, is_blocked: bool) -> None:
        """Publish that the registry has blocked a manifest, or has sent one that it used to block."""
        key = _block_key(manifest)
        known = await self.facts.lookup(key)
        if manifest.digest and (is_blocked or _is_block(known)):
            version = max(at_ms, known.version + 1 if known else 0)
            self.facts.publish(key, Fact(version, manifest.digest if is_blocked else NO_DIGEST))

    async def _served_at_ms(self, image: Reference) -> int:
        hosts = await self.endpoints_of(image.registry)
        keys = [FactKey(FactKind.PUBLIC, topic_of(image)), *(_served_key(image, host) for host in hosts)]
        return await self._latest(dict.fromkeys(keys))

    async def _image_refused_at_ms(self, image: Reference) -> int:
        return await self._latest([_refusal_key(image)])

    async def _private_at_ms(self, name: Reference) -> int:
        """Return when a probe last found the repository private, or 0 if it has been public since."""
        public_at_ms, private_at_ms = await self._visibility(name)
        return private_at_ms if private_at_ms > public_at_ms else 0

    async def _visibility(self, name: Reference) -> tuple[int, int]:
        """Return when a probe last found the repository public, and when private."""
        endpoints = await self.endpoints_of(name.registry)
        public = [_public_key(name, one) for one in endpoints if names.shows_public_access(one)]
        return await self._latest(public), await self._latest([_private_key(name)])

    async def _latest(self, keys: Iterable[FactKey]) -> int:
        return max((fact.version for fact in await self._found(keys)), default=0)

    async def _found(self, keys: Iterable[FactKey]) -> list[Fact]:
        found = [await self.facts.lookup(key) if self.asks_peers else self.facts.known(key) for key in keys]
        return [fact for fact in found if fact]


def topic_of(image: Reference) -> str:
    """Return the topic of the facts about who may have an image. Saved facts depend on this text."""
    return f"{repository_of(image)} logins {image.digest}"


def _public_key(name: Reference, host: RegistryEndpoint) -> FactKey:
    return FactKey(FactKind.PUBLIC, f"{repository_of(name)} at {host.url}")


def _served_key(image: Reference, host: RegistryEndpoint) -> FactKey:
    if names.shows_public_access(host):
        return FactKey(FactKind.PUBLIC, topic_of(image))
    place = Digest.of(f"{host.url} {host.repository_for(image.repository)}".encode())
    return FactKey(FactKind.PUBLIC, f"{topic_of(image)} at {place}")


def _private_key(name: Reference) -> FactKey:
    return FactKey(FactKind.PRIVATE, repository_of(name))


def _any_refusal_key(name: Reference) -> FactKey:
    return FactKey(FactKind.PRIVATE, f"{repository_of(name)} at some image")


def _refusal_key(image: Reference) -> FactKey:
    return FactKey(FactKind.PRIVATE, topic_of(image))


def _block_key(manifest: Reference) -> FactKey:
    """Return the key of a fact that has the manifest's digest during a block, and `NO_DIGEST` afterwards."""
    return FactKey(FactKind.PRIVATE, f"{topic_of(manifest)} at download")


def _is_block(fact: Fact | None) -> bool:
    return fact is not None and fact.digest != NO_DIGEST
