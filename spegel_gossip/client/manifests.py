"""Manifests from the store or from registries, verified, and what of an image is for a platform."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Protocol

from spegel_gossip.client.endpoint import Endpoint
from spegel_gossip.client.errors import NoSuchPlatformError, RegistryProtocolError, WrongBytesError
from spegel_gossip.client.progress import Role
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.client.sources import Endpoints
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci import wholeness
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidManifestError
from spegel_gossip.oci.manifest import (
    MAX_MANIFEST_BYTES,
    SCHEMA_1,
    IndexEntry,
    Manifest,
    ManifestKind,
    Platform,
    is_schema_1,
    parse_config_platform_untrusted,
    parse_manifest_untrusted,
)
from spegel_gossip.oci.platforms import choose, runs
from spegel_gossip.stores.content import BlobReader, ContentNotFoundError, read_whole

ACCEPT = ", ".join(types.ACCEPTED)
MANIFESTS = types.MANIFESTS
MAX_DEPTH = wholeness.MAX_DEPTH
MAX_MANIFESTS = wholeness.MAX_MANIFESTS_VISITED


class BlobSource(Protocol):
    """The part of a content store that reads."""

    async def open(self, digest: Digest) -> BlobReader:
        """Open a held blob.

        Raises:
            ContentNotFoundError: the store lacks it.
            ContentStoreUnavailableError: the store gave no usable answer.
        """


@dataclass(frozen=True, slots=True)
class ManifestDocument:
    """A manifest whose bytes have its digest."""

    descriptor: Descriptor
    content: bytes
    parsed: Manifest

    source: str
    """The registry that sent it; empty if it was held."""

    @property
    def role(self) -> Role:
        """What it is in its image."""
        return Role.INDEX if self.parsed.kind is ManifestKind.INDEX else Role.MANIFEST


VerifiedManifest = ManifestDocument
"""Its name in 0.1."""


async def read_held(store: BlobSource, digest: Digest) -> ManifestDocument | None:
    """Return a manifest that the store holds, or None; a damaged one is none.

    Raises:
        RegistryProtocolError: there is such content, and it is no manifest.
        ContentStoreUnavailableError: the store gave no usable answer.
    """
    content = await _read_held(store, digest)
    return None if content is None else _verified(digest, content, None, source="")


async def read_platform(store: BlobSource, config: Descriptor) -> Platform | None:
    """Return the platform that an image's config is for; None where it names none, or is not held."""
    content = await _read_held(store, config.digest)
    return None if content is None else parse_config_platform_untrusted(content)


async def _read_held(store: BlobSource, digest: Digest) -> bytes | None:
    try:
        reader = await store.open(digest)
    except ContentNotFoundError:
        return None
    try:
        if reader.size > MAX_MANIFEST_BYTES:
            raise RegistryProtocolError(f"{digest} is {reader.size} bytes long: no manifest is")
        content = await read_whole(reader)
    finally:
        await reader.aclose()
    return content if digest.matches(content) else None


def manifest_ask(
    method: str, repository: str, reference: str | Digest, *, content: bytes | None = None, kind: str = ""
) -> Ask:
    """Return the request for a manifest, or with one: its bytes and their media type, `kind`.

    GET only reads; all other methods come with a push.
    """
    return Ask(
        method=method,
        url=f"/v2/{repository}/manifests/{reference}",
        what=f"manifest {reference} of {repository}",
        scopes=(f"repository:{repository}:{'pull' if method == 'GET' else 'pull,push'}",),
        headers={"Accept": ACCEPT} | ({"Content-Type": kind} if kind else {}),
        body=content,
    )


async def fetch(
    session: Session, sources: Endpoints, repository: str, reference: str | Digest
) -> ManifestDocument:
    """Return a manifest by tag or by digest from the first source that has it."""

    async def attempt(endpoint: Endpoint) -> ManifestDocument:
        ask = manifest_ask("GET", repository, reference)
        answer, content = await session.call(endpoint, ask, max_bytes=MAX_MANIFEST_BYTES)
        media_type = answer.headers.get("content-type", "").partition(";")[0].strip().lower()
        if is_schema_1(content, media_type):
            raise RegistryProtocolError(f"{endpoint.host} has no usable manifest {reference}: {SCHEMA_1}")
        promised = str(answer.headers.get("docker-content-digest", ""))
        if isinstance(reference, Digest):
            promised = str(reference)
        try:
            digest = Digest.parse(promised) if promised else Digest.of(content)
        except InvalidDigestError as exc:
            raise RegistryProtocolError(f"{endpoint.host} sent no digest but {promised[:100]!r}") from exc
        if not digest.matches(content):
            raise WrongBytesError(digest, endpoint.host)
        return _verified(digest, content, media_type, source=endpoint.host)

    return await sources.get(attempt)


def _verified(digest: Digest, content: bytes, media_type: str | None, *, source: str) -> ManifestDocument:
    try:
        parsed = parse_manifest_untrusted(content, media_type)
    except InvalidManifestError as exc:
        raise RegistryProtocolError(
            f"{source or 'the layout'} has no usable manifest {digest}: {exc}"
        ) from exc
    return ManifestDocument(Descriptor(digest, len(content), parsed.media_type), content, parsed, source)


Choose = Callable[[Sequence[IndexEntry]], Awaitable[Sequence[IndexEntry]]]


class Tree:
    """The manifests of an image, parents before their children, and its blobs."""

    def __init__(
        self, read: Callable[[IndexEntry], Awaitable[ManifestDocument]], choose: Choose | None = None
    ) -> None:
        """Take how a manifest is had, and what of an index is wanted if it is not all."""
        self._read = read
        self._choose = choose
        self.manifests: dict[Digest, ManifestDocument] = {}
        self.blobs: dict[Descriptor, Role] = {}

    async def visit(self, manifest: ManifestDocument, *, depth: int = 0) -> None:
        """Take in a manifest and what is below it."""
        if manifest.descriptor.digest in self.manifests:
            return
        _check_size(len(self.manifests), depth)
        self.manifests[manifest.descriptor.digest] = manifest
        parsed = manifest.parsed
        if parsed.config is not None:
            self.blobs.setdefault(parsed.config, Role.CONFIG)
        for layer in parsed.layers:
            self.blobs.setdefault(layer, Role.LAYER)
        entries: Sequence[IndexEntry] = parsed.manifests
        if entries and self._choose is not None:
            entries = await self._choose(entries)
        for entry in entries:
            if entry.descriptor.media_type in MANIFESTS:
                await self.visit(await self._read(entry), depth=depth + 1)
            else:
                # buildkit's cache is an index that names layers.
                self.blobs.setdefault(entry.descriptor, Role.LAYER)


@dataclass(slots=True)
class Selection:
    """Finds what of an index is for one platform, also where the index itself does not say."""

    image: str
    """What it is called in an error."""

    wanted: Platform
    _: KW_ONLY
    read: Callable[[IndexEntry], Awaitable[ManifestDocument | None]]
    """Returns the manifest of an entry, or None where it is not to be had."""

    platform_of: Callable[[Descriptor], Awaitable[Platform | None]]
    """Returns what an image's config says; None where it says nothing."""

    _looks: int = field(default=0, init=False)

    async def select(self, entries: Sequence[IndexEntry]) -> Sequence[IndexEntry]:
        """Return the one entry that is for the platform, or those that turn out to be.

        Raises:
            NoSuchPlatformError: there is none.
            ClientError: one that might be cannot be had.
        """
        selected = await self._select(entries, 0)
        if not selected:
            named = (entry.platform for entry in entries if not entry.is_attestation)
            offered = sorted({str(platform) for platform in named if platform is not None})
            raise NoSuchPlatformError(self.image, str(self.wanted), offered)
        return selected

    async def _select(self, entries: Sequence[IndexEntry], depth: int) -> Sequence[IndexEntry]:
        chosen = choose(entries, self.wanted)
        if chosen is not None:
            return (chosen,)
        unnamed = [entry for entry in entries if entry.platform is None and not entry.is_attestation]
        return [entry for entry in unnamed if await self._fits(entry, depth)]

    async def _fits(self, entry: IndexEntry, depth: int) -> bool:
        if entry.descriptor.media_type not in MANIFESTS:
            return True
        _check_size(self._looks, depth)
        self._looks += 1
        manifest = await self.read(entry)
        if manifest is None:
            return False
        parsed = manifest.parsed
        if parsed.kind is ManifestKind.INDEX:
            return bool(await self._select(parsed.manifests, depth + 1))
        if parsed.kind is ManifestKind.ARTIFACT or parsed.config is None:
            return True
        platform = await self.platform_of(parsed.config)
        return platform is None or runs(platform, self.wanted)


def _check_size(manifests: int, depth: int) -> None:
    if manifests >= MAX_MANIFESTS or depth > MAX_DEPTH:
        raise RegistryProtocolError(
            f"the image has more than {MAX_MANIFESTS} manifests or {MAX_DEPTH} levels of them"
        )
