"""Pushes an image from a content store to a registry.

The blobs are uploaded first, then the manifests, and the tag is set last.

A manifest such as a signature refers to an image through its `subject` field. If the registry lacks the
referrers API, the client must add that manifest to an index tagged with the image's digest, so that verifiers
can find it (distribution-spec, "Pushing Manifests with Subject").
"""

import json
import random
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, Self

import httpx

from spegel_gossip.client import manifests
from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.endpoint import Endpoint
from spegel_gossip.client.errors import (
    ClientError,
    DeniedError,
    IncompleteImageError,
    NotThereError,
    RegistryProtocolError,
    TransientError,
)
from spegel_gossip.client.manifests import (
    BlobSource,
    ManifestDocument,
    Selection,
    Tree,
    manifest_ask,
)
from spegel_gossip.client.progress import Outcome, ProgressListener, Role
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.client.sources import Endpoints, run_together
from spegel_gossip.client.transport import Answer
from spegel_gossip.interfaces.content import BlobReader, ContentNotFoundError
from spegel_gossip.net.error_bodies import MAX_ERROR_BYTES
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidManifestError
from spegel_gossip.oci.manifest import (
    MAX_MANIFEST_BYTES,
    IndexEntry,
    ManifestKind,
    Platform,
    parse_manifest_untrusted,
)
from spegel_gossip.oci.reference import Reference

MAX_HEX = 64
"""Maximum length of the `<hex>` part of a referrers tag, `<algorithm>-<hex>`.

On a registry without the referrers API, this tag lists an image's signatures and other attachments.
"""


@dataclass(frozen=True, slots=True)
class Pusher:
    """Pushes images from a store. The caller closes the session and the store."""

    session: Session
    store: BlobSource
    config: ClientConfig
    progress: ProgressListener
    rng: random.Random

    async def push(
        self,
        root: Digest,
        reference: Reference,
        endpoint: Endpoint,
        *,
        platform: Platform | None = None,
        mount_from: Sequence[str] = (),
    ) -> Descriptor:
        """Push the manifest or index `root`, and return the pushed image's root descriptor.

        If `reference` has no tag, the image is pushed by digest. Without `platform`, all platforms are
        pushed, or the only one in the store. `mount_from` lists repositories to try mounting blobs from.

        Raises:
            IncompleteImageError: part of the image is missing from the store.
            ClientError: the registry rejected the push.
        """
        tree = await self._gather(root, platform)
        top, *_ = tree.manifests.values()
        if reference.digest not in {None, top.descriptor.digest}:
            raise IncompleteImageError(
                f"{reference} does not match the image's digest {top.descriptor.digest}: remove the digest "
                "from the destination name"
            )
        sources = Endpoints([endpoint], self.config, self.rng, self.progress)
        target = _TargetRepository(self, sources, reference.repository, mount_from)
        await run_together(
            [(target.push_blob, blob, role) for blob, role in tree.blobs.items()],
            at_once=self.config.blobs_at_once,
        )
        # Push children first: a registry rejects a manifest that references missing content.
        for manifest in tree.children_first:
            tag = reference.tag if manifest is top else None
            await target.push_manifest(manifest, tag or str(manifest.descriptor.digest))
        return top.descriptor

    async def _gather(self, root: Digest, platform: Platform | None) -> Tree:
        """Collect the manifests and blobs to push."""
        top = await self._read(root)
        if platform is not None:
            platform_of = partial(manifests.read_platform, self.store)
            selection = Selection(str(root), platform, read=self._find, platform_of=platform_of)
            while top.parsed.kind is ManifestKind.INDEX:
                selected = await selection.select(top.parsed.manifests)
                top = await self._read_entry(selected[0])
        tree = Tree(self._read_entry)
        try:
            await tree.visit(top)
        except IncompleteImageError:
            # `docker save` writes the multi-platform index but only the local platform's image.
            images = [entry for entry in top.parsed.manifests if not entry.is_attestation]
            stored = [(entry, found) for entry in images if (found := await self._find(entry)) is not None]
            if len(stored) != 1:
                raise
            [(entry, only)] = stored
            self.session.tell(
                f"the layout has only the image for {entry.platform or only.descriptor.digest}: pushing "
                "that image without the multi-platform index"
            )
            tree = Tree(self._read_entry)
            await tree.visit(only)
        return tree

    async def _read(self, digest: Digest, *, of: str = "") -> ManifestDocument:
        manifest = await manifests.read_held(self.store, digest)
        if manifest is None:
            raise IncompleteImageError(
                f"the layout lacks the manifest {digest}{of}: pull the image with --all-platforms, "
                "or push one platform of it with --platform"
            )
        return manifest

    async def _read_entry(self, entry: IndexEntry) -> ManifestDocument:
        of = f" for {entry.platform}" if entry.platform and not entry.is_attestation else ""
        return await self._read(entry.descriptor.digest, of=of)

    async def _find(self, entry: IndexEntry) -> ManifestDocument | None:
        return await manifests.read_held(self.store, entry.descriptor.digest)


@dataclass(frozen=True, slots=True)
class _TargetRepository:
    """The repository that an image is pushed to."""

    pusher: Pusher
    sources: Endpoints
    repository: str
    mount_from: Sequence[str]

    async def push_blob(self, blob: Descriptor, role: Role) -> None:
        pusher = self.pusher
        try:
            reader = await pusher.store.open(blob.digest)
        except ContentNotFoundError as exc:
            if blob.urls:
                # A foreign layer is not uploaded. The manifest lists its URLs.
                return
            raise IncompleteImageError(
                f"the layout lacks {blob.digest}, a {role.value} of the image: pull the image into the "
                "layout again"
            ) from exc
        upload = Upload(
            pusher.session,
            pusher.config,
            pusher.progress,
            blob=blob,
            reader=reader,
            repository=self.repository,
            mount_from=self.mount_from,
        )
        pusher.progress.begin(blob, role, offset=0)
        try:
            await self.sources.get(upload.attempt, position=lambda: upload.position)
        except RegistryProtocolError as exc:
            if await _has_digest(reader, blob.digest):
                raise
            raise IncompleteImageError(
                f"blob {blob.digest} in the layout is damaged: remove its file, and pull the image again"
            ) from exc
        finally:
            await reader.aclose()
        pusher.progress.end(blob, role, upload.outcome)

    async def push_manifest(self, manifest: ManifestDocument, reference: str) -> None:
        blob, subject, progress = manifest.descriptor, manifest.parsed.subject, self.pusher.progress
        session, repository = self.pusher.session, self.repository

        async def attempt(endpoint: Endpoint) -> Outcome:
            exists = await self._resolves_to(endpoint, reference, blob.digest)
            if exists and subject is None:
                return Outcome.HELD
            # Only a PUT response shows whether the registry supports referrers. Repeat the push by digest,
            # because tags may be immutable.
            name = str(blob.digest) if exists else reference
            request = manifest_ask("PUT", repository, name, content=manifest.content, kind=blob.media_type)
            response, _ = await session.call(endpoint, request, max_bytes=MAX_ERROR_BYTES)
            if subject is not None and not response.headers.get("oci-subject"):
                await _add_referrer(session, endpoint, repository, manifest, subject.digest)
            progress.move(blob.digest, blob.size, endpoint.host)
            return Outcome.MOVED

        progress.begin(blob, manifest.role, offset=0)
        progress.end(blob, manifest.role, await self.sources.get(attempt))

    async def _resolves_to(self, endpoint: Endpoint, reference: str, digest: Digest) -> bool:
        request = manifest_ask("HEAD", self.repository, reference)
        try:
            response, _ = await self.pusher.session.call(endpoint, request, max_bytes=MAX_ERROR_BYTES)
        except NotThereError, DeniedError, RegistryProtocolError:
            # Push permission does not imply pull permission, or access to the registry's blob store.
            return False
        return bool(response.headers.get("docker-content-digest") == str(digest))


async def _has_digest(reader: BlobReader, digest: Digest) -> bool:
    hasher, position = digest.hasher(), 0
    while data := await reader.read_at(position, READ_BYTES):
        hasher.update(data)
        position += len(data)
    return hasher.hexdigest() == digest.hex


READ_BYTES = 256 * 1024
"""Number of bytes to read from the store at a time."""

_RANGE = re.compile(r"(?:bytes=)?0-([0-9]{1,19})")
"""Matches the Range header that reports an upload's progress. Some registries omit `bytes=`."""

_BINARY = "application/octet-stream"


@dataclass(eq=False)
class Upload:
    """Uploads one blob, unless the registry already has it or can mount it from another repository.

    Some registries reject chunked uploads and others reject large bodies. The blob is first sent in a single
    request. If that fails, it is sent in resumable chunks. If the single request was only interrupted and the
    registry rejects chunks, a single request is tried again.
    """

    session: Session
    config: ClientConfig
    progress: ProgressListener
    _: KW_ONLY
    blob: Descriptor
    reader: BlobReader
    """The reader of the blob to upload. The code that creates the `Upload` must close the reader."""

    repository: str
    mount_from: Sequence[str] = ()

    def __post_init__(self) -> None:
        self._location = ""
        """The upload session's URL. Empty if no session is open."""
        self._is_chunked = False
        self._was_mode_rejected = False
        """Whether the registry has already rejected one of the two upload modes, monolithic or chunked."""
        self._chunk_bytes = self.config.chunk_bytes
        self.position = 0
        """Number of bytes that the registry has acknowledged."""
        self.outcome = Outcome.MOVED

    async def attempt(self, endpoint: Endpoint) -> None:
        """Start or resume the upload.

        Raises:
            TransientError: the upload was interrupted. Another attempt resumes it.
            ClientError: the registry rejected the blob.
        """
        if self._location:
            await self._find_position(endpoint)
        elif (outcome := await self._find_or_start(endpoint)) is not None:
            self.outcome = outcome
            return
        try:
            await self._send(endpoint)
        except RegistryProtocolError:
            # Usually a body size limit (413), or no support for chunks (Google's and GitHub's registries).
            if self._was_mode_rejected:
                raise
            self._was_mode_rejected = True
            self._start_over(chunked=not self._is_chunked)
            await self._mount_or_start(endpoint)
            await self._send(endpoint)

    async def _find_or_start(self, endpoint: Endpoint) -> Outcome | None:
        """Return why the blob needs no upload, or else open an upload session."""
        try:
            await self._call(endpoint, "HEAD", f"/v2/{self.repository}/blobs/{self.blob.digest}")
        except NotThereError, DeniedError:
            # Push permission does not imply pull permission.
            return Outcome.MOUNTED if await self._mount_or_start(endpoint) else None
        except RegistryProtocolError:
            # The request may lead to a blob store that this client cannot use. That does not prove that the
            # blob exists, but a mount from its own repository does.
            return Outcome.HELD if await self._mount_or_start(endpoint, [self.repository]) else None
        return Outcome.HELD

    async def _mount_or_start(self, endpoint: Endpoint, sources: Sequence[str] = ()) -> bool:
        """Try to mount the blob from `sources` or `mount_from`, and otherwise open an upload session.

        Return whether the blob was mounted.
        """
        url = f"/v2/{self.repository}/blobs/uploads/"
        for source in sources or self.mount_from:
            query = [("mount", str(self.blob.digest)), ("from", source)]
            try:
                response = await self._call(endpoint, "POST", url, query=query, mount_source=source)
            except DeniedError:
                # We may lack read access to the source repository.
                continue
            if response.status == HTTPStatus.CREATED:
                return True
            break
        else:
            response = await self._call(endpoint, "POST", url)
        self._update_location(endpoint, response)
        return False

    async def _send(self, endpoint: Endpoint) -> None:
        size = self.blob.size
        try:
            while self._is_chunked and self.position < size:
                stop = min(self.position + self._chunk_bytes, size)
                response = await self._call(endpoint, "PATCH", part=(self.position, stop))
                self._update_location(endpoint, response)
                self.position = stop
            await self._call(
                endpoint, "PUT", query=[("digest", str(self.blob.digest))], part=(self.position, size)
            )
        except TransientError:
            if not self._is_chunked:
                # Retry as a chunked upload, which can be resumed after another failure.
                self._start_over(chunked=not self._was_mode_rejected)
            raise

    def _start_over(self, *, chunked: bool) -> None:
        self.progress.restart(self.blob.digest)
        self._is_chunked = chunked
        self._location, self.position = "", 0

    async def _find_position(self, endpoint: Endpoint) -> None:
        """Ask the registry how many bytes it has received. Start a new upload if the session has expired."""
        try:
            response = await self._call(endpoint, "GET")
        except TransientError:
            raise
        except ClientError:
            self._start_over(chunked=True)
            await self._mount_or_start(endpoint)
            return
        match = _RANGE.fullmatch(response.headers.get("range", ""))
        received = 0 if match is None else int(match[1]) + 1
        # `0-0` can mean one byte or none. Assume none.
        self.position = received if 1 < received <= self.blob.size else 0
        self._update_location(endpoint, response)

    def _update_location(self, endpoint: Endpoint, response: Answer) -> None:
        location = response.headers.get("location") or self._location
        if not location:
            raise RegistryProtocolError(f"{endpoint.host} sent no Location header for the upload")
        try:
            self._location = str(response.url.join(location))
        except httpx.InvalidURL as exc:
            raise RegistryProtocolError(f"{endpoint.host} sent an invalid URL for the upload") from exc
        minimum = response.headers.get("oci-chunk-min-length", "")
        if minimum.isascii() and minimum.isdigit() and len(minimum) < 12:
            self._chunk_bytes = max(self._chunk_bytes, int(minimum))

    async def _call(
        self,
        endpoint: Endpoint,
        method: str,
        url: str = "",
        *,
        query: Sequence[tuple[str, str]] = (),
        part: tuple[int, int] | None = None,
        mount_source: str = "",
    ) -> Answer:
        """Send a request to `url`, which defaults to the URL of the open upload session.

        If `part` is given, that (start, stop) byte range of the blob is sent as the body.
        """
        headers = {"Content-Length": "0"} if method == "POST" else {}
        body = None
        if part is not None:
            start, stop = part
            headers = {"Content-Length": str(stop - start), "Content-Type": _BINARY}
            if method == "PATCH":
                headers["Content-Range"] = f"{start}-{stop - 1}"
            body = partial(
                _Part,
                self.reader,
                self.blob,
                start,
                stop,
                on_read=lambda count: self.progress.move(self.blob.digest, count, endpoint.host),
            )
        repositories = (f"{self.repository}:pull,push", *([f"{mount_source}:pull"] if mount_source else []))
        request = Ask(
            method=method,
            url=url or self._location,
            what=f"the upload of {self.blob.digest} to {self.repository}",
            scopes=tuple(f"repository:{name}" for name in repositories),
            headers=headers,
            query=query,
            body=body,
        )
        response, _ = await self.session.call(endpoint, request, max_bytes=MAX_ERROR_BYTES)
        return response


@dataclass(eq=False)
class _Part(httpx.AsyncByteStream):
    """A byte range of a blob, streamed as a request body.

    This is a class because an async generator would not be closed if the registry responded before reading
    the whole body.
    """

    reader: BlobReader
    blob: Descriptor
    start: int
    stop: int
    on_read: Callable[[int], None]

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if self.start >= self.stop:
            raise StopAsyncIteration
        data = await self.reader.read_at(self.start, min(READ_BYTES, self.stop - self.start))
        if not data:
            raise IncompleteImageError(
                f"blob {self.blob.digest} in the layout is truncated: pull the image again"
            )
        self.on_read(len(data))
        self.start += len(data)
        return data


async def _add_referrer(
    session: Session, endpoint: Endpoint, repository: str, manifest: ManifestDocument, subject: Digest
) -> None:
    """Add a manifest, such as a signature, to the index that lists the attachments of the image `subject`.

    This is the fallback for registries without the referrers API. A manifest is never listed twice.
    """
    tag = f"{subject.algorithm}-{subject.hex[:MAX_HEX]}"
    content = json.dumps({"schemaVersion": 2, "mediaType": types.OCI_INDEX, "manifests": []}).encode()
    with suppress(NotThereError):
        request = manifest_ask("GET", repository, tag)
        _, content = await session.call(endpoint, request, max_bytes=MAX_MANIFEST_BYTES)
    if not _is_index(content):
        raise RegistryProtocolError(
            f"the referrers tag {repository}:{tag} on {endpoint.host} is not an image index: remove that tag"
        )
    document, entry = json.loads(content), _referrer_entry(manifest)
    listed = document["manifests"] or []
    if any(isinstance(referrer, dict) and referrer.get("digest") == entry["digest"] for referrer in listed):
        return
    index = json.dumps({**document, "manifests": [*listed, entry]}).encode()
    request = manifest_ask("PUT", repository, tag, content=index, kind=types.OCI_INDEX)
    await session.call(endpoint, request, max_bytes=MAX_ERROR_BYTES)


def _is_index(content: bytes) -> bool:
    try:
        return parse_manifest_untrusted(content).kind is ManifestKind.INDEX
    except InvalidManifestError:
        return False


def _referrer_entry(manifest: ManifestDocument) -> dict[str, Any]:
    parsed, document = manifest.parsed, json.loads(manifest.content)
    artifact_type = parsed.artifact_type or (parsed.config.media_type if parsed.config else "")
    annotations = document.get("annotations")
    return {
        "mediaType": parsed.media_type,
        "digest": str(manifest.descriptor.digest),
        "size": manifest.descriptor.size,
        **({"artifactType": artifact_type} if artifact_type else {}),
        **({"annotations": annotations} if isinstance(annotations, dict) else {}),
    }
