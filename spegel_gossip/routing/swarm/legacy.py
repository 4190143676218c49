"""Translates the messages of releases before 0.4.0, so that their nodes get leases and complete copies.

Such a node cannot exchange pieces. To the owner it is a reader that waits for a complete copy, or a lease
holder whose partial copy cannot be read.
"""

from __future__ import annotations

from typing import Final

from spegel_gossip.interfaces import messages as wire
from spegel_gossip.interfaces.messages import Unsigned, WireStruct
from spegel_gossip.routing.swarm.messages import Deal, Key, Names, Report, Role, Verdict, tag_of

_REQUEST, _RESPONSE, _PROGRESS = 32, 33, 34
_READ, _LEASE, _WAIT, _YOUNG = 1, 3, 4, 6
_MUST_DECIDE: Final = 1
_ROLES: Final = {0: Role.FETCHING, 1: Role.HOLDING}


class _Request(WireStruct, frozen=True, tag=_REQUEST):
    id: Unsigned
    key: Key
    view: Unsigned
    offset: Unsigned
    size: Unsigned
    flags: Unsigned
    failed: Names


class _Download(WireStruct, frozen=True):
    key: Key
    lease: Unsigned
    offset: Unsigned
    size: Unsigned
    state: Unsigned


class _Progress(WireStruct, frozen=True, tag=_PROGRESS):
    id: Unsigned
    sharing: Unsigned
    is_growing: Unsigned
    downloads: tuple[_Download, ...]


def decode_untrusted(data: bytes) -> list[Report] | None:
    """Translate an older node's request or progress message. Return None for any other message.

    Raises:
        DecodeError: the message is malformed.
    """
    tag = tag_of(data)
    if tag == _REQUEST:
        old = wire.decode_untrusted(data, _Request, what="swarm request")
        must_decide = bool(old.flags & _MUST_DECIDE)
        return [
            Report(
                old.id,
                old.key,
                Role.WAITING,
                old.offset,
                old.size,
                failed=old.failed,
                must_decide=must_decide,
            )
        ]
    if tag == _PROGRESS:
        downloads = wire.decode_untrusted(data, _Progress, what="progress report").downloads
        return [
            Report(0, one.key, _ROLES.get(one.state, Role.GONE), one.offset, one.size)
            for one in downloads
            if one.lease
        ]
    return None


def encode(deal: Deal) -> bytes:
    """Encode a deal as the response that an older node expects."""
    verdict = {Verdict.LEASE: _LEASE, Verdict.DECLINED: _YOUNG}.get(
        deal.verdict, _READ if deal.holders else _WAIT
    )
    size, lease, stamp, depth = 0, int(verdict == _LEASE), 0, 0
    return wire.encode([_RESPONSE, deal.id, verdict, deal.holders, size, lease, stamp, depth])
