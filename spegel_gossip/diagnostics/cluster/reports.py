"""The status and image reports that members send each other, and their wire format.

Each record travels as a MessagePack array. Fields are only appended, and decoders ignore extra ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgpack

from spegel_gossip.errors import DecodeError

REGISTRY: Final = ""
"""The value of `Link.source` that stands for the upstream registry. Node names are never empty."""


class ReportedFinding(NamedTuple):
    """A health check result received from another member.

    `cause`, `summary` and `remedy` are empty if the check passed.

    `check` is a plain string because a newer release may report checks that this one does not know.
    """

    check: str
    level: str
    cause: str = ""
    summary: str = ""
    remedy: str = ""


class Link(NamedTuple):
    """The bytes and transfer rate that a pull has received from one peer or from the registry."""

    source: str
    received: int
    rate: int
    """Bytes per second over the last few seconds in which the link was in use."""

    is_active: bool


class PullProgress(NamedTuple):
    image: str
    state: str
    """`pulling`, `stalled` or `done`."""

    total: int
    """Bytes to download; blobs that the node already had do not count."""

    links: tuple[Link, ...]


class StatusReport(NamedTuple):
    findings: tuple[ReportedFinding, ...] = ()
    registry_bytes: int = 0
    peer_bytes: int = 0
    registries_down: tuple[str, ...] = ()
    pulls: tuple[PullProgress, ...] = ()


class ReportedImage(NamedTuple):
    repository: str
    """The repository's full name, including the registry host."""

    tag: str
    """The image's tag, or empty if it was pulled by digest."""

    digest: str
    size: int
    """Compressed bytes of the config and layers, for the largest platform that the node has."""

    is_complete: bool
    platforms: tuple[str, ...]
    """The platforms for which the node has every blob. Empty for non-image artifacts."""


def encode(report: StatusReport | Sequence[ReportedImage]) -> bytes:
    # Findings quote file names, which need not be valid UTF-8.
    data: bytes = msgpack.packb(report, unicode_errors="replace")
    return data


def decode_status_untrusted(data: bytes) -> StatusReport:
    match _unpack(data):
        case ([*findings], int(upstream), int(peers), [*down], [*pulls], *_) if min(upstream, peers) >= 0:
            return StatusReport(
                tuple(map(_finding, findings)), upstream, peers, _strings(down), tuple(map(_pull, pulls))
            )
        case _:
            raise DecodeError("malformed status report")


def decode_images_untrusted(data: bytes) -> list[ReportedImage]:
    images = _unpack(data)
    if not isinstance(images, tuple):
        raise DecodeError("malformed image list")
    return list(map(_image, images))


def _unpack(data: bytes) -> object:
    try:
        return msgpack.unpackb(data, use_list=False)
    except (ValueError, msgpack.UnpackException) as exc:
        raise DecodeError("the report is not valid MessagePack") from exc


def _finding(value: object) -> ReportedFinding:
    match value:
        case (str(check), str(level), str(cause), str(summary), str(remedy), *_):
            return ReportedFinding(
                check, level if level in {"ok", "fail"} else "warn", cause, summary, remedy
            )
        case _:
            raise DecodeError("malformed check result in a status report")


def _pull(value: object) -> PullProgress:
    match value:
        case (str(image), str(state), int(total), [*links], *_) if total >= 0:
            return PullProgress(image, state, total, tuple(map(_link, links)))
        case _:
            raise DecodeError("malformed pull progress in a status report")


def _link(value: object) -> Link:
    match value:
        case (str(source), int(received), int(rate), bool(is_active), *_) if min(received, rate) >= 0:
            return Link(source, received, rate, is_active)
        case _:
            raise DecodeError("malformed transfer entry in a status report")


def _image(value: object) -> ReportedImage:
    match value:
        case (str(repository), str(tag), str(digest), int(size), bool(is_complete), [*platforms], *_):
            return ReportedImage(repository, tag, digest, size, is_complete, _strings(platforms))
        case _:
            raise DecodeError("malformed entry in an image list")


def _strings(values: Sequence[object]) -> tuple[str, ...]:
    strings = tuple(value for value in values if isinstance(value, str))
    if len(strings) != len(values):
        raise DecodeError("malformed list of strings in a member's report")
    return strings
