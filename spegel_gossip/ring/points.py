"""Computes the positions of virtual nodes on the hash ring, and the hash that identifies a ring.

Both depend only on names and zones, so members that agree on the membership build the same ring without
coordination.
"""

import hashlib
import struct
from collections.abc import Mapping

TOKEN_BITS = 64
TOKEN_SPACE = 1 << TOKEN_BITS
"""Number of positions on the ring. Tokens range from 0 to TOKEN_SPACE - 1."""

VIRTUAL_NODES = 128
"""Number of virtual nodes per member.

With 1,000 members, the standard deviation of a member's share of the ring is 9 % of the mean.
"""

LARGE_CLUSTER = 2_000
"""Cluster size above which each member gets half as many virtual nodes, so ring updates stay under 20 ms."""

VIRTUAL_NODES_LARGE = 64

_POINTS = struct.Struct(">8Q")
_POINTS_PER_HASH = 8


def virtual_nodes(members: int) -> int:
    """Return the number of virtual nodes per member for a cluster size."""
    return VIRTUAL_NODES if members <= LARGE_CLUSTER else VIRTUAL_NODES_LARGE


def points_of(name: str, count: int) -> list[int]:
    """Return the ring positions (tokens) of a member's first `count` virtual nodes.

    `count` must be a multiple of eight, because each 64-byte BLAKE2b hash yields eight tokens.
    """
    points: list[int] = []
    for index in range(count // _POINTS_PER_HASH):
        points.extend(_POINTS.unpack(hashlib.blake2b(f"{name}#{index}".encode()).digest()))
    return points


def epoch_of(zones: Mapping[str, str]) -> int:
    """Return a ring's epoch, which is a 64-bit hash of its members' names and zones.

    Two rings with the same epoch assign every key to the same members.
    """
    hasher = hashlib.blake2b(digest_size=8)
    for name in sorted(zones):
        for text in (name, zones[name]):
            data = text.encode()
            hasher.update(len(data).to_bytes(4, "big"))
            hasher.update(data)
    return int.from_bytes(hasher.digest(), "big")
