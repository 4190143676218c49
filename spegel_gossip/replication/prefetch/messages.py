"""Encodes and decodes prefetch messages: MessagePack arrays whose fields are only ever appended.

One request type both starts a pull and polls its progress. A request can be delivered twice, so it carries an
id that prevents a second pull.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Self, cast

import msgpack

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.pulling import PullProblem
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.swim.fields import binary, integer, listed, text

PULL_PATH: Final = "/prefetch/pull"

ID_BYTES: Final = 16
MAX_IMAGE: Final = 1_024
"""Maximum length of an image name, in bytes."""

MAX_DETAIL: Final = 1_000
"""Maximum length of an error message, in characters. Longer messages are truncated."""

_MAX_COUNT: Final = 2**63


class PullState(IntEnum):
    """The stage of a pull on one node. The values are part of the wire format, so only append new ones."""

    WAITING = 1
    PULLING = 2
    DONE = 3
    FAILED = 4


@dataclass(frozen=True, slots=True)
class PrefetchRequest:
    """Asks a node to pull an image. Repeating the request with the same `id` only polls the progress."""

    id: bytes
    image: Reference


@dataclass(frozen=True, slots=True, kw_only=True)
class PullStatus:
    """The progress of a pull on one node."""

    state: PullState
    here: int = 0
    """Number of bytes of the image that the node has downloaded so far."""

    total: int = 0
    """Bytes to download; 0 until the manifest arrives."""

    upstream: int = 0
    """Bytes received from the registry."""

    peers: int = 0
    """Bytes received from peers."""

    seconds: float = 0.0
    problem: PullProblem = PullProblem.NONE
    detail: str = ""

    @classmethod
    def failed(cls, problem: PullProblem, detail: str) -> Self:
        return cls(state=PullState.FAILED, problem=problem, detail=detail)

    @property
    def has_ended(self) -> bool:
        return self.state in {PullState.DONE, PullState.FAILED}


def encode_request(request: PrefetchRequest) -> bytes:
    return cast("bytes", msgpack.packb([request.id, str(request.image)]))


def encode_status(status: PullStatus) -> bytes:
    counts = [status.here, status.total, status.upstream, status.peers, int(status.seconds * 1000)]
    detail = status.detail[:MAX_DETAIL]
    return cast("bytes", msgpack.packb([status.state.value, *counts, status.problem.value, detail]))


def decode_request_untrusted(body: bytes) -> PrefetchRequest:
    id_, image = _fields(body, 2)
    if len(binary(id_)) != ID_BYTES:
        raise DecodeError(f"the prefetch id is not {ID_BYTES} bytes long")
    try:
        return PrefetchRequest(binary(id_), Reference.parse(text(image, MAX_IMAGE)))
    except InvalidReferenceError as exc:
        raise DecodeError(str(exc)) from exc


def decode_status_untrusted(body: bytes) -> PullStatus:
    """Decode a peer's pull status. An unknown state, sent by a newer release, is treated as `PULLING`."""
    *numbers, detail = _fields(body, 8)
    if not isinstance(detail, str):
        raise DecodeError("the error detail in a prefetch status is not a string")
    state, here, total, upstream, peers, milliseconds, problem = (
        integer(number, _MAX_COUNT) for number in numbers
    )
    return PullStatus(
        state=PullState(state) if state in set(PullState) else PullState.PULLING,
        here=here,
        total=total,
        upstream=upstream,
        peers=peers,
        seconds=milliseconds / 1000,
        problem=PullProblem(problem) if problem in set(PullProblem) else PullProblem.FAILED,
        detail=detail[:MAX_DETAIL],
    )


def _fields(body: bytes, count: int) -> list[object]:
    try:
        fields = listed(msgpack.unpackb(body))
    except (ValueError, msgpack.UnpackException, RecursionError) as exc:
        raise DecodeError(f"cannot decode a prefetch message: {exc}") from exc
    if len(fields) < count:
        raise DecodeError("too few fields in a prefetch message")
    return fields[:count]
