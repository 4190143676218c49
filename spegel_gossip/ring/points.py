"""Computes virtual node positions and the ring's epoch.

Both depend only on names and zones, so members that agree on the membership build the same ring without
coordination.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping

TOKEN_BITS = 64
TOKEN_SPACE = 1 << TOKEN_BITS
"""Tokens are 0 .. TOKEN_SPACE - 1."""

VIRTUAL_NODES = 128
"""Virtual nodes per member. With 1,000 members, shares have a coefficient of variation of 9 %."""

LARGE_CLUSTER = 2_000
"""Cluster size above which virtual nodes are halved, to keep a ring update under 20 ms."""

VIRTUAL_NODES_LARGE = 64

_POINTS = struct.Struct(">8Q")
_POINTS_PER_HASH = 8


def virtual_nodes(members: int) -> int:
    """Return the number of virtual nodes per member for a cluster size."""
    return VIRTUAL_NODES if members <= LARGE_CLUSTER else VIRTUAL_NODES_LARGE


def points_of(name: str, count: int) -> list[int]:
    """Return a member's first `count` tokens. `count` must be a multiple of eight.

    Each 64-byte BLAKE2b hash yields eight tokens.
    """
    points: list[int] = []
    for index in range(count // _POINTS_PER_HASH):
        points.extend(_POINTS.unpack(hashlib.blake2b(f"{name}#{index}".encode()).digest()))
    return points


def epoch_of(zones: Mapping[str, str]) -> int:
    """Return the 64-bit hash of the sorted (name, zone) pairs.

    Equal epochs mean equal rings, and so equal owners of every key.
    """
    hasher = hashlib.blake2b(digest_size=8)
    for name in sorted(zones):
        for text in (name, zones[name]):
            data = text.encode()
            hasher.update(len(data).to_bytes(4, "big"))
            hasher.update(data)
    return int.from_bytes(hasher.digest(), "big")
