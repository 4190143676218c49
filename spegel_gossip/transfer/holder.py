"""Sends one HTTP request to a peer that has a blob, validates the response, and classifies failures."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum

import trio

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.content import PartialStatus
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import PeerRefusedError, PeerResponse, PeerUnreachableError, WireError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.routing.swarm.request import Fault

TAIL_HEADER = "Spegel-Gossip-Tail"
"""The request header that asks a peer to stream a blob that it is still downloading. See `TailRequest`."""

BEHIND_HEADER = "Spegel-Gossip-Behind"
"""Marks a 503 response from a peer that has downloaded no more of the blob than the requester."""

PositionOf = Callable[[Digest], tuple[int, int]]
"""A callback that returns this node's progress on a blob, as (bytes downloaded, sequence number).

If two nodes have the same number of bytes, the one with the lower sequence number counts as ahead.
"""

BUSY_HEADER = "Spegel-Gossip-Busy"
"""Marks a 503 response from a peer that has reached its limit of concurrent uploads."""

BACKGROUND_HEADER = "Spegel-Gossip-Background"
"""Marks a request as low priority: no image pull is waiting for the blob, so the peer may respond later."""

BLOBS_PATH = "/blobs/"

MANIFESTS_PATH = "/manifests/"

_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,19})-([0-9]{1,19})/([0-9]{1,19})")

_UNSATISFIED = re.compile(r"bytes \*/([0-9]{1,19})")


class Reason(Enum):
    """Why this node stopped downloading a blob from a peer. The values are metric labels."""

    MISS = "miss"
    """The peer returned 404 for a blob that it had announced to the cluster."""

    BUSY = "busy"
    """The peer is at its upload limit, or timed out while serving other requests."""

    UNAVAILABLE = "unavailable"
    """The peer cannot read its content store."""

    UNREACHABLE = "unreachable"
    """The connection failed or the response timed out. This node skips the holder temporarily."""

    REFUSED = "refused"
    """The peer rejected this node's credentials, or its address now belongs to a different node."""

    WRONG_ANSWER = "wrong_answer"
    """The response has an invalid status, length, range or content."""

    STALLED = "stalled"
    """The connection stayed open, but no data arrived within the stall timeout."""

    SLOW = "slow"
    """The peer sent data far more slowly than the median rate of recent transfers."""

    REROUTED = "rerouted"
    """The download was interrupted to switch to another peer, because this node or its peer is slow."""

    BANNED = "banned"
    """The peer is skipped, because it may have sent corrupt data for this blob earlier."""

    EMPTY = "empty"
    """The peer closed the connection after the headers, for example because its own download stopped."""

    ENDED = "ended"
    """The connection ended before the last byte."""


UNEXPECTED_FAILURES = frozenset(
    {
        Reason.UNAVAILABLE,
        Reason.UNREACHABLE,
        Reason.REFUSED,
        Reason.WRONG_ANSWER,
        Reason.STALLED,
        Reason.ENDED,
    }
)
"""Failures worth logging at info level. The others occur in normal operation."""


def fault_of(reason: Reason, *, is_growing: bool) -> Fault:
    """Map a download failure to a `Fault`, which determines whether the peer is tried again.

    `is_growing` is True if the peer was still downloading the blob itself.
    """
    if reason in {Reason.BUSY, Reason.REROUTED}:
        return Fault.NONE
    if reason is Reason.STALLED or (is_growing and reason in {Reason.SLOW, Reason.MISS, Reason.EMPTY}):
        return Fault.SILENT  # a partial source may itself be waiting
    return {Reason.UNREACHABLE: Fault.UNREACHABLE, Reason.MISS: Fault.MISSING}.get(reason, Fault.USELESS)


class HolderFailedError(SpegelGossipError):
    """A download from one peer failed. The caller should try the next peer."""

    def __init__(self, reason: Reason, detail: str) -> None:
        self.reason = reason
        super().__init__(detail)


@dataclass(frozen=True, slots=True)
class BlobRange:
    """The requested range of a blob."""

    digest: Digest
    start: int = 0
    stop: int | None = None
    size: int | None = None
    """The blob's size in bytes as reported by the first peer. Later peers must report the same size."""

    is_background: bool = False

    @property
    def range_header(self) -> str | None:
        """The Range header, None for the whole blob."""
        if self.start == 0 and self.stop is None:
            return None
        return f"bytes={self.start}-{'' if self.stop is None else self.stop - 1}"


@dataclass(frozen=True, slots=True)
class BlobResponse:
    """A response with validated headers and an unread body."""

    response: PeerResponse
    start: int
    stop: int
    size: int
    """The blob's full size in bytes, as reported by this holder."""


async def open_blob(
    client: PeerClient, peer: Peer, wanted: BlobRange, *, time_limit: float, tail: TailRequest | None = None
) -> BlobResponse:
    """Request a blob or a byte range from a peer.

    `time_limit` is the first-byte timeout in seconds. Pass `tail` to stream a blob that the peer itself is
    still downloading.

    Raises:
        HolderFailedError: `send_request` failed, or the response does not match the request.
        InvalidRangeError: the blob is shorter than the range's start.
    """
    range_header = wanted.range_header
    headers = {} if range_header is None else {"Range": range_header}
    if tail is not None:
        headers[TAIL_HEADER] = tail.header()
    if wanted.is_background:
        headers[BACKGROUND_HEADER] = "1"
    give_up_at = trio.current_time() + time_limit
    response = await send_request(
        client, peer, "GET", f"{BLOBS_PATH}{wanted.digest}", headers=headers, time_limit=time_limit
    )
    try:
        opened = _check(response, wanted)
        if opened.stop > opened.start and not response.head:
            await _wait_for_first_byte(response, give_up_at)
    except BaseException:
        # The body is unread, so the connection cannot be reused.
        response.close(drained=False)
        raise
    return opened


async def send_request(
    client: PeerClient, peer: Peer, method: str, path: str, *, headers: Mapping[str, str], time_limit: float
) -> PeerResponse:
    """Send a GET or HEAD request, and return a 200 or 206 response once its headers have arrived.

    `time_limit` is the timeout in seconds for connecting and receiving the headers.

    Raises:
        HolderFailedError: there is no response, or an error response.
        InvalidRangeError: the blob is shorter than the range's start.
    """
    try:
        with trio.move_on_after(time_limit):
            response = await client.open(peer, method, path, headers=headers)
            if response.status in {200, 206}:
                return response
            await response.aclose(drained=len(response.head) == response.content_length)
            raise _refusal(response, headers)
    except PeerRefusedError as exc:
        raise HolderFailedError(Reason.REFUSED, exc.reason) from exc
    except PeerUnreachableError as exc:
        raise HolderFailedError(Reason.UNREACHABLE, exc.reason) from exc
    except WireError as exc:
        raise HolderFailedError(Reason.WRONG_ANSWER, exc.reason) from exc
    raise HolderFailedError(Reason.UNREACHABLE, f"the peer did not respond within {time_limit:g} s")


async def _wait_for_first_byte(response: PeerResponse, give_up_at: float) -> None:
    """Wait until the peer has sent the first byte of the body, without consuming it.

    The mirror waits for this byte before it responds to containerd. This avoids empty responses, which
    containerd retries only three times before it fails the pull.
    """
    with trio.move_on_at(give_up_at):
        try:
            await trio.lowlevel.wait_readable(response.socket)
            has_byte = bool(await response.socket.recv(1, socket.MSG_PEEK))
        except OSError as exc:
            raise HolderFailedError(Reason.ENDED, f"the connection to the peer was lost: {exc}") from exc
        if not has_byte:
            raise HolderFailedError(Reason.EMPTY, "the peer closed the connection before sending any data")
        return
    raise HolderFailedError(Reason.STALLED, "the peer sent headers but no data before the timeout")


def _check(response: PeerResponse, wanted: BlobRange) -> BlobResponse:
    """Validate a 200 or 206 response against the request."""
    if wanted.range_header is None:
        if response.status != 200:
            raise HolderFailedError(
                Reason.WRONG_ANSWER, f"expected HTTP 200 for a whole blob, but got {response.status}"
            )
        opened = BlobResponse(response, 0, response.content_length, response.content_length)
    else:
        value = response.headers.get("content-range", "")
        match = _CONTENT_RANGE.fullmatch(value)
        if response.status != 206 or match is None:
            raise HolderFailedError(
                Reason.WRONG_ANSWER,
                f"invalid response to a range request: HTTP {response.status}, Content-Range {value[:80]!r}",
            )
        first, last, size = (int(text) for text in match.groups())
        opened = BlobResponse(response, first, last + 1, size)
        promised = min(size, size if wanted.stop is None else wanted.stop)
        if (opened.start, opened.stop) != (wanted.start, promised):
            raise HolderFailedError(
                Reason.WRONG_ANSWER, f"requested {wanted.range_header}, but the peer sent {value[:80]}"
            )
        if response.content_length != opened.stop - opened.start:
            raise HolderFailedError(
                Reason.WRONG_ANSWER,
                f"Content-Length {response.content_length} does not match Content-Range {value[:80]}",
            )
    if wanted.size is not None and opened.size != wanted.size:
        raise HolderFailedError(
            Reason.WRONG_ANSWER, f"the peer's copy has {opened.size} bytes, but {wanted.size} were expected"
        )
    return opened


def _refusal(response: PeerResponse, headers: Mapping[str, str]) -> HolderFailedError | InvalidRangeError:
    status = response.status
    if status == 404:
        return HolderFailedError(Reason.MISS, "the peer does not have the blob")
    if status == 416 and (match := _UNSATISFIED.fullmatch(response.headers.get("content-range", ""))):
        return InvalidRangeError(headers.get("Range", ""), int(match[1]))
    if status == 503 and BUSY_HEADER.lower() in response.headers:
        return HolderFailedError(Reason.BUSY, "the peer is at its limit of concurrent uploads")
    if status == 503 and BEHIND_HEADER.lower() in response.headers:
        return HolderFailedError(
            Reason.STALLED, "the peer is still downloading the blob and has no new data yet"
        )
    if status >= 500:
        return HolderFailedError(Reason.UNAVAILABLE, f"the peer responded with HTTP {status}")
    return HolderFailedError(Reason.WRONG_ANSWER, f"the peer responded with HTTP {status}")


@dataclass(frozen=True, slots=True)
class TailRequest:
    """A request to stream a blob from a peer that is still downloading it.

    The peer accepts only if its download is ahead of the requester's. `offset` is the number of bytes that
    the requester has. `stamp` is a sequence number that breaks ties: the lower one counts as ahead.
    """

    offset: int
    stamp: int

    def header(self) -> str:
        """Encode this request as the value of the `Spegel-Gossip-Tail` header."""
        return f"{self.offset} {self.stamp}"


def parse_tail_untrusted(value: str | None) -> TailRequest | None:
    """Parse the value of `TAIL_HEADER`. Return None if it is missing or malformed."""
    parts = (value or "").split(" ")
    if len(parts) != 2 or not all(part.isascii() and part.isdigit() and len(part) < 20 for part in parts):
        return None
    return TailRequest(int(parts[0]), int(parts[1]))


def is_ahead(status: PartialStatus, stamp: int, child: TailRequest) -> bool:
    """Return whether this node has downloaded more of a blob than the requesting peer, `child`.

    Only a node that is ahead may send the blob, so two nodes never wait for each other's data. If both have
    the same number of bytes, the node with the lower `stamp` (a sequence number) counts as ahead.
    """
    return status.offset > child.offset or (status.offset == child.offset and stamp < child.stamp)
