"""Pulls an image into a content store.

The manifests are stored first, then the blobs are downloaded concurrently, and the tag is written last.
"""

import random
import re
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from urllib.parse import unquote

import trio

from spegel_gossip.client import manifests
from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.endpoint import Endpoint
from spegel_gossip.client.errors import (
    ClientError,
    DeniedError,
    NotThereError,
    TransientError,
    WrongBytesError,
)
from spegel_gossip.client.manifests import (
    BlobSource,
    ManifestDocument,
    Selection,
    Tree,
)
from spegel_gossip.client.progress import Outcome, ProgressListener, Role
from spegel_gossip.client.session import Ask, Session
from spegel_gossip.client.sources import Endpoints, run_together
from spegel_gossip.client.transport import Answer
from spegel_gossip.interfaces.content import ContentMismatchError, ContentWriter, Ingest
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Platform
from spegel_gossip.oci.reference import Reference, TagName

SHOWN_HEX = 12
"""Number of digest characters in the local tag of an image pulled by digest, as in Docker's short IDs."""


@dataclass(frozen=True, slots=True)
class Puller:
    """Pulls images from registries into a store. The caller closes the session and the store."""

    session: Session
    store: BlobSource
    writer: ContentWriter
    config: ClientConfig
    progress: ProgressListener
    rng: random.Random

    async def pull(
        self, reference: Reference, endpoints: Sequence[Endpoint], platform: Platform | None
    ) -> Descriptor:
        """Pull an image for `platform`, or for all platforms if it is None, and return its root descriptor.

        After a failure or cancellation, partial blobs stay in the store and the next pull resumes them.

        Raises:
            ClientError: the image cannot be fetched.
            ContentStoreError: the image cannot be stored.
        """
        sources = Endpoints(endpoints, self.config, self.rng, self.progress)
        image = _PulledImage(self, sources, reference.repository)
        top = await image.read(reference.digest or reference.tag or "")
        if platform is None:
            tree = Tree(image.read_entry)
        else:
            selection = Selection(
                str(reference), platform, read=image.read_entry, platform_of=image.platform_of
            )
            tree = Tree(image.read_entry, selection.select)
        await tree.visit(top)
        for manifest in tree.manifests.values():
            await image.store_manifest(manifest)
        await run_together(
            [(image.fetch_blob, blob, role) for blob, role in tree.blobs.items()],
            at_once=self.config.blobs_at_once,
        )
        await self.writer.tag(local_tag(reference, top.descriptor.digest), top.descriptor)
        return top.descriptor


def local_tag(reference: Reference, digest: Digest) -> TagName:
    """Return the tag to store an image under.

    An image pulled by digest gets a generated tag, because `gc` removes untagged content.
    """
    if reference.tag_name is not None:
        return reference.tag_name
    return TagName.make(reference.registry, reference.repository, f"by-digest-{digest.hex[:SHOWN_HEX]}")


@dataclass(slots=True)
class _PulledImage:
    """Fetches and stores the manifests and blobs of one image during a pull."""

    puller: Puller
    sources: Endpoints
    repository: str
    known: dict[Digest, ManifestDocument] = field(default_factory=dict)
    """The manifests loaded during this pull, by digest, including those read only to select a platform."""

    fetched: set[Digest] = field(default_factory=set)
    """Digests of the blobs downloaded during this pull, so that none is handled twice.

    An image's config blob can be requested twice: first to check its platform, and then along with the
    layers.
    """

    async def read(self, name: Digest | str) -> ManifestDocument:
        """Load a manifest. A digest is looked up locally first, while a tag is always resolved remotely."""
        manifest = None
        if isinstance(name, Digest):
            manifest = self.known.get(name) or await manifests.read_held(self.puller.store, name)
        if manifest is None:
            manifest = await manifests.fetch(self.puller.session, self.sources, self.repository, name)
        self.known[manifest.descriptor.digest] = manifest
        return manifest

    async def read_entry(self, entry: IndexEntry) -> ManifestDocument:
        return await self.read(entry.descriptor.digest)

    async def platform_of(self, config: Descriptor) -> Platform | None:
        await self.fetch_blob(config, Role.CONFIG)
        return await manifests.read_platform(self.puller.store, config)

    async def store_manifest(self, manifest: ManifestDocument) -> None:
        blob, progress = manifest.descriptor, self.puller.progress
        ingest = await self._open_ingest(blob, manifest.role)
        if ingest is None:
            return
        try:
            await ingest.write(manifest.content[ingest.offset :])
            await ingest.commit()
        except ContentMismatchError as exc:
            # The manifest was verified, so the partial download left by an earlier run must be corrupt.
            raise TransientError(
                f"an earlier pull left a damaged partial download of {blob.digest}: try again"
            ) from exc
        finally:
            with trio.CancelScope(shield=True):
                await ingest.keep()
        progress.begin(blob, manifest.role, offset=0)
        progress.move(blob.digest, blob.size, manifest.source)
        progress.end(blob, manifest.role, Outcome.MOVED)

    async def fetch_blob(self, blob: Descriptor, role: Role) -> None:
        if blob.digest in self.fetched:
            return
        ingest = await self._open_ingest(blob, role)
        if ingest is None:
            return
        puller = self.puller
        puller.progress.begin(blob, role, offset=ingest.offset)
        download = Download(
            puller.session,
            puller.writer,
            puller.progress,
            blob=blob,
            role=role,
            repository=self.repository,
            ingest=ingest,
        )
        try:
            await self._download(blob, download)
        finally:
            await download.close()
        self.fetched.add(blob.digest)
        puller.progress.end(blob, role, Outcome.MOVED)

    async def _open_ingest(self, blob: Descriptor, role: Role) -> Ingest | None:
        """Start or resume writing a blob to the store. Return None if the blob is already stored."""
        ingest = await self.puller.session.wait_for(
            lambda: self.puller.writer.open_ingest(f"{role.value}-{blob.digest}", blob.digest, blob.size),
            f"write access to the image layout ({blob.digest} is being verified, or another process "
            "is writing it)",
        )
        if ingest is None:
            self.puller.progress.end(blob, role, Outcome.HELD)
        return ingest

    async def _download(self, blob: Descriptor, download: Download) -> None:
        """Download a blob from the registry, falling back to the URLs in its descriptor."""
        failure: ClientError
        try:
            return await self.sources.get(download.attempt, position=lambda: download.offset)
        except (NotThereError, DeniedError) as exc:
            failure = exc
        for url in blob.urls:
            try:
                sources = self.sources.elsewhere(url)
                return await sources.get(partial(download.attempt, url=url), position=lambda: download.offset)
            except ClientError as exc:
                failure = exc
        raise failure


WRITE_BYTES = 512 * 1024
"""Number of downloaded bytes to buffer before writing, since each write may need a worker thread."""

SOURCE_HEADER = "Spegel-Gossip-Source"
"""The response header in which a spegel-gossip mirror names the node that supplied the bytes."""

MAX_SOURCE_LENGTH = 253
_UNNAMED_SOURCES = frozenset({"local", "peer"})

_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/([0-9]{1,19}|\*)")


@dataclass(slots=True, eq=False)
class Download:
    """A resumable download of one blob. Call `close` when done."""

    session: Session
    writer: ContentWriter
    progress: ProgressListener
    _: KW_ONLY
    blob: Descriptor
    role: Role
    repository: str
    ingest: Ingest | None
    """The handle through which downloaded bytes are written to the content store.

    None if the partial download was discarded, or if another process completed the blob.
    """

    @property
    def offset(self) -> int:
        return 0 if self.ingest is None else self.ingest.offset

    async def close(self) -> None:
        """Close the download, keeping the bytes received so far so that a later pull can resume."""
        if self.ingest is not None:
            with trio.CancelScope(shield=True):
                await self.ingest.keep()

    async def attempt(self, endpoint: Endpoint, *, url: str = "") -> None:
        """Fetch the missing bytes from one endpoint, then verify and commit the blob.

        `url` overrides the standard blob URL.

        Raises:
            TransientError: the transfer was interrupted. Another attempt resumes it.
            WrongBytesError: the digest does not match. The data is discarded.
            ClientError: the endpoint does not serve the blob.
            ContentStoreUnavailableError: the blob cannot be stored.
        """
        if self.ingest is None:
            await self._start_over()
        try:
            if self.ingest is not None and self.offset < self.blob.size:
                await self._receive(endpoint, url)
            if self.ingest is not None:
                await self.ingest.commit()
        except ContentMismatchError as exc:
            self.ingest = None
            self.progress.restart(self.blob.digest)
            raise WrongBytesError(self.blob.digest, endpoint.host) from exc

    async def _start_over(self) -> None:
        if self.ingest is not None:
            await self.ingest.abort()
            self.progress.restart(self.blob.digest)
        ref = f"{self.role.value}-{self.blob.digest}"
        self.ingest = await self.writer.open_ingest(ref, self.blob.digest, self.blob.size)

    async def _receive(self, endpoint: Endpoint, url: str) -> None:
        offset, digest = self.offset, self.blob.digest
        request = blob_ask(self.repository, digest)
        request = replace(
            request,
            url=url or request.url,
            wanted=frozenset({200, 206, 416}),
            headers={"Range": f"bytes={offset}-"} if offset else {},
        )
        async with self.session.open(endpoint, request) as response:
            match response.status:
                case 200 if offset:
                    # The server ignored the Range header and is sending the whole blob.
                    await self._start_over()
                case 206 if not _resumes_at(response, offset, self.blob.size):
                    await self._start_over()
                    raise TransientError(f"{endpoint.host} sent the wrong byte range of {digest}")
                case 416:
                    # The server's blob is shorter than the part already downloaded, so one of the two is
                    # corrupt.
                    await self._start_over()
                    raise WrongBytesError(digest, endpoint.host)
                case _:
                    pass
            if self.ingest is None:
                return
            await self._write_body(response, self.ingest, source_of(response, endpoint))
        if self.offset < self.blob.size:
            raise TransientError(
                f"{endpoint.host} sent {self.offset} of {self.blob.size} bytes of {digest}: try again"
            )

    async def _write_body(self, response: Answer, ingest: Ingest, source: str) -> None:
        buffer = bytearray()
        try:
            while chunk := await response.read_some():
                self.progress.move(self.blob.digest, len(chunk), source)
                buffer += chunk
                if len(buffer) >= WRITE_BYTES:
                    data, buffer = buffer, bytearray()
                    await ingest.write(bytes(data))
        except TransientError:
            await ingest.write(bytes(buffer))
            raise
        await ingest.write(bytes(buffer))


def blob_ask(repository: str, digest: Digest) -> Ask:
    """Build the GET request for a whole blob."""
    return Ask(
        method="GET",
        url=f"/v2/{repository}/blobs/{digest}",
        what=f"blob {digest} of {repository}",
        scopes=(f"repository:{repository}:pull",),
    )


def _resumes_at(response: Answer, offset: int, size: int) -> bool:
    """Return whether a 206 response resumes the blob at `offset` (RFC 9110, section 14.4)."""
    match = _CONTENT_RANGE.fullmatch(response.headers.get("content-range", ""))
    if match is None or int(match[1]) != offset or int(match[2]) < offset:
        return False
    # A short range is fine, since the next attempt fetches the rest.
    return int(match[2]) < size and match[3] in {"*", str(size)}


def source_of(answer: Answer, endpoint: Endpoint) -> str:
    """Return the name of the server that sent a response, for progress output.

    If a mirror reports which node supplied the bytes, the result is "NODE through MIRROR".
    """
    name = unquote(answer.headers.get(SOURCE_HEADER, ""))[:MAX_SOURCE_LENGTH]
    if not endpoint.is_mirror or name in _UNNAMED_SOURCES or not name or not name.isprintable():
        return endpoint.host
    return f"{name} through {endpoint.host}"
