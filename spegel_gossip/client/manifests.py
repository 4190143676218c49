"""Loads and verifies manifests, walks an image's manifest tree and selects a platform."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Protocol

from spegel_gossip.client.endpoint import Endpoint
from spegel_gossip.client.errors import NoSuchPlatformError, RegistryProtocolError, WrongBytesError
from spegel_gossip.client.progress import Role
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.client.sources import Endpoints
from spegel_gossip.interfaces.content import BlobReader, ContentNotFoundError, read_whole
from spegel_gossip.oci import media_type as types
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
from spegel_gossip.oci.wholeness import MAX_DEPTH, MAX_MANIFESTS_VISITED

ACCEPT = ", ".join(types.ACCEPTED)


class BlobSource(Protocol):
    """The part of the content store interface that the client needs to read blobs."""

    async def open(self, digest: Digest) -> BlobReader:
        """Open a stored blob.

        Raises:
            ContentNotFoundError: the blob is not in the store.
            ContentStoreUnavailableError: the store cannot be read.
        """


@dataclass(frozen=True, slots=True)
class ManifestDocument:
    """A manifest that has been verified against its digest."""

    descriptor: Descriptor
    content: bytes
    parsed: Manifest

    source: str
    """The host that sent the manifest, or "" if the manifest was read from the local content store."""

    @property
    def role(self) -> Role:
        return Role.INDEX if self.parsed.kind is ManifestKind.INDEX else Role.MANIFEST


async def read_held(store: BlobSource, digest: Digest) -> ManifestDocument | None:
    """Return a stored manifest, or None if it is missing or corrupt.

    Raises:
        RegistryProtocolError: the blob is not a manifest.
        ContentStoreUnavailableError: the store cannot be read.
    """
    content = await _read_stored(store, digest)
    return None if content is None else _parse_document(digest, content, None, source="")


async def read_platform(store: BlobSource, config: Descriptor) -> Platform | None:
    """Return the platform named in a stored image config, or None if the config is missing or names none."""
    content = await _read_stored(store, config.digest)
    return None if content is None else parse_config_platform_untrusted(content)


async def _read_stored(store: BlobSource, digest: Digest) -> bytes | None:
    try:
        reader = await store.open(digest)
    except ContentNotFoundError:
        return None
    try:
        if reader.size > MAX_MANIFEST_BYTES:
            raise RegistryProtocolError(f"{digest} is too large for a manifest: {reader.size} bytes")
        content = await read_whole(reader)
    finally:
        await reader.aclose()
    return content if digest.matches(content) else None


def manifest_ask(
    method: str, repository: str, reference: str | Digest, *, content: bytes | None = None, kind: str = ""
) -> Ask:
    """Build the HTTP request for a manifest. For an upload, `kind` is the media type of `content`.

    A GET needs a token with pull access. All other methods ask for pull and push access.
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
    """Fetch and verify a manifest, by tag or digest, from the first endpoint that has it."""

    async def attempt(endpoint: Endpoint) -> ManifestDocument:
        request = manifest_ask("GET", repository, reference)
        response, content = await session.call(endpoint, request, max_bytes=MAX_MANIFEST_BYTES)
        media_type = response.headers.get("content-type", "").partition(";")[0].strip().lower()
        if is_schema_1(content, media_type):
            raise RegistryProtocolError(f"{endpoint.host} has no usable manifest {reference}: {SCHEMA_1}")
        expected = str(response.headers.get("docker-content-digest", ""))
        if isinstance(reference, Digest):
            expected = str(reference)
        try:
            digest = Digest.parse(expected) if expected else Digest.of(content)
        except InvalidDigestError as exc:
            raise RegistryProtocolError(
                f"{endpoint.host} sent an invalid digest: {expected[:100]!r}"
            ) from exc
        if not digest.matches(content):
            raise WrongBytesError(digest, endpoint.host)
        return _parse_document(digest, content, media_type, source=endpoint.host)

    return await sources.get(attempt)


def _parse_document(
    digest: Digest, content: bytes, media_type: str | None, *, source: str
) -> ManifestDocument:
    try:
        parsed = parse_manifest_untrusted(content, media_type)
    except InvalidManifestError as exc:
        raise RegistryProtocolError(
            f"{source or 'the layout'} has no usable manifest {digest}: {exc}"
        ) from exc
    return ManifestDocument(Descriptor(digest, len(content), parsed.media_type), content, parsed, source)


type Choose = Callable[[Sequence[IndexEntry]], Awaitable[Sequence[IndexEntry]]]


class Tree:
    """Collects all manifests and blobs of an image, in depth-first order from its root manifest."""

    def __init__(
        self, read: Callable[[IndexEntry], Awaitable[ManifestDocument]], choose: Choose | None = None
    ) -> None:
        """`read` loads an index entry's manifest. `choose`, if given, selects the entries to follow."""
        self._read = read
        self._choose = choose
        self.manifests: dict[Digest, ManifestDocument] = {}
        self.children_first: list[ManifestDocument] = []
        """The image's manifests, ordered so that each index comes after the manifests that it references."""
        self.blobs: dict[Descriptor, Role] = {}

    async def visit(self, manifest: ManifestDocument, *, depth: int = 0) -> None:
        """Add a manifest to this tree, along with the blobs and nested manifests that it references."""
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
            if entry.descriptor.media_type in types.MANIFESTS:
                await self.visit(await self._read(entry), depth=depth + 1)
            else:
                # A BuildKit cache is an index whose entries are layers rather than manifests.
                self.blobs.setdefault(entry.descriptor, Role.LAYER)
        self.children_first.append(manifest)


@dataclass(slots=True)
class Selection:
    """Selects the entries of an image index that match a platform.

    If an entry does not state its platform, the platform is read from the entry's image config.
    """

    image: str
    """The image's name, for error messages."""

    wanted: Platform
    _: KW_ONLY
    read: Callable[[IndexEntry], Awaitable[ManifestDocument | None]]
    """A callback that loads the manifest of an index entry, or returns None if it cannot be loaded."""

    platform_of: Callable[[Descriptor], Awaitable[Platform | None]]
    """A callback that reads the platform from an image config, or returns None if the config names none."""

    _manifests_read: int = field(default=0, init=False)

    async def select(self, entries: Sequence[IndexEntry]) -> Sequence[IndexEntry]:
        """Return the entries of an image index to use for the wanted platform.

        Normally this is the single best match. If no entry declares a matching platform, the entries without
        a declared platform are inspected, and all compatible ones are returned.

        Raises:
            NoSuchPlatformError: no entry matches.
            ClientError: a candidate's manifest cannot be fetched.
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
        return [entry for entry in unnamed if await self._matches_platform(entry, depth)]

    async def _matches_platform(self, entry: IndexEntry, depth: int) -> bool:
        if entry.descriptor.media_type not in types.MANIFESTS:
            return True
        _check_size(self._manifests_read, depth)
        self._manifests_read += 1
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
    if manifests >= MAX_MANIFESTS_VISITED or depth > MAX_DEPTH:
        raise RegistryProtocolError(
            f"the image has more than {MAX_MANIFESTS_VISITED} manifests or {MAX_DEPTH} levels of nesting"
        )
