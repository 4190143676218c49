"""Limits a keyless client to public images, by the rules in `admission/keyless.py`.

It gets the same refusal for a private image as for one that no node has, so it learns no name either.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from spegel_gossip.admission import keyless
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.interfaces.manifests import VerifiedManifest
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned, repository_of
from spegel_gossip.probes.results import NO_RESULT, PROBE_WAIT, ProbeResult
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.decision import effective_policy
from spegel_gossip.resolving.outages.access import Access
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.util.bounded import BoundedTable

PUBLIC_INTERVAL: Final = 10.0
"""Seconds for which a public repository or image is not looked up again for each layer."""

PROBE_INTERVAL: Final = 600.0
"""Seconds between probes of one name, because a registry's firewall may count each 404."""

MAX_KEYLESS_NAMES: Final = 4_096
"""At the limit, the oldest name is looked up or probed again, and the oldest part may be refused."""

type Found = tuple[VerifiedManifest, str]


class KeylessAccess:
    def __init__(
        self,
        upstreams: Upstreams,
        catalog: Catalog,
        config: RegistryConfig,
        lacks_key: Callable[[str], Awaitable[bool]],
        *,
        access: Access | None = None,
    ) -> None:
        """`lacks_key` tells whether this node's runtime is keyless itself when it pulls from a registry."""
        self._upstreams = upstreams
        self._access = access or upstreams.probes.access
        self._catalog = catalog
        self._config = config
        self._lacks_key = lacks_key
        self._public_until: BoundedTable[str, float] = BoundedTable(MAX_KEYLESS_NAMES)
        self._probed_until: BoundedTable[str, float] = BoundedTable(MAX_KEYLESS_NAMES)
        self._image_of: BoundedTable[Reference, Reference] = BoundedTable(MAX_KEYLESS_NAMES)
        """The image for which a client may read a digest. It has a tag if a policy may depend on that."""

    async def admit_blob(self, name: Reference) -> None:
        """Raise `DeferredToRegistryError` unless a client may read the digest in `name`."""
        if not (await self._may_read_all(name) or await self._readable_image(name)):
            raise DeferredToRegistryError(DeclineReason.NO_KEY)

    async def manifest(
        self, name: Reference, manifests: Manifests, find: Callable[[], Awaitable[Found]]
    ) -> Found:
        """Return what `find` finds, if a client may have it. A private name's errors are replaced too."""
        deadline = trio.current_time() + PROBE_WAIT
        may_read_all = await self._may_read_all(name)
        try:
            manifest, why = await find()
        except SpegelGossipError:
            # A survey follows a repository's first pull, which is too late for that pull's herd.
            if (
                may_read_all
                or await self._is_wholly_public(name)
                or await self._list_if_readable(name, manifests)
                or (await self._probe(name, repository_of(name), deadline)).shows_public_repository
            ):
                raise
            raise DeferredToRegistryError(DeclineReason.NO_KEY) from None
        own = pinned(name, manifest.digest)
        image = name if may_read_all else await self._readable_image(own, is_by_tag=name.digest is None)
        if image is None:
            result = await self._probe(name, str(name), deadline)
            if not (result.shows_public_repository and (name.digest or result.digest) == manifest.digest):
                raise DeferredToRegistryError(DeclineReason.NO_KEY)
        self._list(manifest, image or own)
        return manifest, why

    async def may_be_runtime(self, name: Reference) -> bool:
        """Return whether a client that asks for a name may be this node's own runtime."""
        return await self._lacks_key(name.registry)

    async def keeps_from_runtime(self, name: Reference, digest: Digest) -> bool:
        """Return whether this node's own pulls are keyless, and would not get an image. No probe is sent."""
        if not await self._lacks_key(name.registry) or await self._may_read_all(name):
            return False
        return not await self._may_read(pinned(name, digest))

    async def _list_if_readable(self, name: Reference, manifests: Manifests) -> bool:
        """Let clients read a public image's layers, although its manifest comes from the registry."""
        if name.digest is None or (image := await self._readable_image(name)) is None:
            return False
        with suppress(SpegelGossipError):
            self._list(await manifests.get(name.digest, may_lease=False), image)
        return True

    def _list(self, manifest: VerifiedManifest, image: Reference) -> None:
        for digest in (manifest.digest, *manifest.children):
            self._image_of[pinned(image, digest)] = image

    async def _may_read_all(self, name: Reference) -> bool:
        lacks_key = await self._lacks_key(name.registry)
        return keyless.may_read_all(effective_policy(name, self._config), runtime_lacks_key=lacks_key)

    async def _readable_image(self, part: Reference, *, is_by_tag: bool = False) -> Reference | None:
        """Return the image that gives a client the right to a digest, which may be the digest itself."""
        image = None if is_by_tag else self._image_of.get(part)
        if image and (await self._may_read_all(image) or (image.digest and await self._may_read(image))):
            return image
        return part if await self._may_read(part, is_by_tag=is_by_tag) else None

    async def _may_read(self, image: Reference, *, is_by_tag: bool = False) -> bool:
        return (
            (not is_by_tag and await self._is_wholly_public(image))
            or await self._is_shared_import(image)
            or await self._is_public_image(image)
        )

    async def _is_shared_import(self, image: Reference) -> bool:
        if not keyless.may_read_imports(image, runtime_lacks_key=await self._lacks_key(image.registry)):
            return False
        return any(one.origin.is_local for one in await self._catalog.find(image))

    async def _is_public_image(self, image: Reference) -> bool:
        return await self._is_public(str(image), partial(self._access.is_public_image, image))

    async def _is_wholly_public(self, name: Reference) -> bool:
        return await self._is_public(repository_of(name), partial(self._access.is_wholly_public, name))

    async def _is_public(self, subject: str, look_up: Callable[[], Awaitable[bool]]) -> bool:
        if _is_running(self._public_until, subject):
            return True
        if is_public := await look_up():
            self._record_public(subject)
        return is_public

    def _record_public(self, subject: str) -> None:
        self._public_until[subject] = trio.current_time() + PUBLIC_INTERVAL

    async def _probe(self, name: Reference, subject: str, deadline: float) -> ProbeResult:
        """Return the registry's own response to a probe, unless the probe would be useless or unwelcome."""
        if _is_running(self._probed_until, subject):
            return NO_RESULT
        is_surveyed = await self._access.surveyed_at_ms(name) > 0
        if not keyless.may_cause_probe(
            effective_policy(name, self._config),
            is_registry_failing=self._upstreams.latest_result(name.registry).outcome.is_failure,
            is_private_repository=is_surveyed and not await self._access.is_public_repository(name),
        ):
            return NO_RESULT
        result = NO_RESULT
        with trio.move_on_at(deadline):
            self._probed_until[subject] = trio.current_time() + PROBE_INTERVAL
            result = (await self._upstreams.probe(name)).server or NO_RESULT
        if result.shows_public_repository:
            self._record_public(repository_of(name))  # The probe's facts are published in the background.
        return result


def _is_running(deadlines: BoundedTable[str, float], key: str) -> bool:
    return trio.current_time() < deadlines.get(key, -math.inf)
