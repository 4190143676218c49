"""The interface for fetching blobs from peers, as sockets that the kernel can splice from."""

from __future__ import annotations

from typing import Final, Protocol

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.digest import Digest

MAX_BACKGROUND_PAUSE: Final = 5.0
"""Maximum seconds that a background transfer waits for image pulls to end. The limit prevents starvation."""


class SlotYieldedError(SpegelGossipError):
    """The request must end, because the client limits concurrent downloads and another is more urgent.

    The caller should send the headers and end the response early. The client then retries.
    """

    def __init__(self, digest: Digest, size: int) -> None:
        self.digest = digest
        self.size = size
        super().__init__(
            f"ended the response for {digest} early to free a download slot; the client will retry"
        )


class Segment(Protocol):
    """A byte range of a blob that one source has started to send. Implemented by `PeerSegment`."""

    @property
    def source(self) -> str:
        """The name of the sending member."""

    @property
    def head(self) -> bytes:
        """The first body bytes, which were read together with the response headers."""

    @property
    def length(self) -> int:
        """The segment's expected length, including `head`."""

    @property
    def stall_timeout(self) -> float:
        """Seconds without data before this source times out."""

    def fileno(self) -> int:
        """The file descriptor of the non-blocking socket that carries the body bytes after `head`."""

    def set_low_watermark(self, count: int) -> None:
        """Set how many bytes must arrive before the socket becomes readable (SO_RCVLOWAT)."""

    def check_progress(self, *, waited: float, moved: int) -> bool:
        """Record the transfer's progress, and return False if the caller should stop using this source.

        Since the last call, `moved` bytes were read and `waited` seconds were spent waiting for the source.
        """


class BlobStream(Protocol):
    """The bytes `[start, stop)` of a blob, with failover between sources. See `PeerBlobStream`."""

    @property
    def digest(self) -> Digest:
        """The blob's digest."""

    @property
    def size(self) -> int:
        """Bytes in the whole blob."""

    @property
    def start(self) -> int:
        """The offset within the blob of the stream's first byte."""

    @property
    def stop(self) -> int:
        """The offset within the blob at which the stream ends (exclusive)."""

    @property
    def source(self) -> str:
        """The name of the current or last source."""

    @property
    def head(self) -> bytes:
        """The body bytes that arrived with the first source's response headers."""

    async def next_segment(self, offset: int) -> Segment:
        """Return the segment that starts at `offset`.

        The first call returns the source that was found when the stream was opened.
        A later call means that the previous source stopped short at `offset`.

        Raises:
            AllHoldersFailedError: no source is left. The caller must truncate the response.
        """

    async def aclose(self, *, delivered: int) -> None:
        """Close the stream. A fully read connection returns to the pool. Idempotent.

        `delivered` is the total number of bytes passed to the client, which shows whether the stream
        completed.
        """


class BlobFetcher(Protocol):
    """Fetches blobs from peers. Implemented by `PeerBlobFetcher`, and by `NoPeers` without a cluster."""

    async def open(self, digest: Digest, *, start: int = 0, stop: int | None = None) -> BlobStream:
        """Open the bytes `[start, stop)` of a blob, and return once the first has arrived.

        Raises:
            RoutingError: there is no holder, no owner responded, or every holder failed.
            InvalidRangeError: the blob is shorter than `start`.
            SlotYieldedError: the client must retry.
        """

    async def size(self, digest: Digest) -> int:
        """Return the size of a blob that another node has (HEAD).

        Raises:
            RoutingError: as for `open`.
        """

    async def fetch_manifest(self, digest: Digest, *, may_lease: bool = True) -> bytes:
        """Return a manifest from another node, verified against its digest.

        With `may_lease`, this node may be chosen to fetch the manifest from the registry for the cluster. Set
        it only if the client would then do so, as after a GET by digest. Do not set it for a HEAD request or
        a request by tag.

        Raises:
            RoutingError: as for `open`. A digest mismatch counts as a failed holder.
        """
