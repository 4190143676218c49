"""Splits the membership table into buckets and hashes each bucket.

Two members that synchronise their tables compare the hashes, and send only the buckets that differ.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache

from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.exchange_codec import MAX_BUCKETS

MIN_BUCKETS = 16
MEMBERS_A_BUCKET = 8
"""Target number of members in each hash bucket of the membership table."""

CACHED_HASHES = 4096


def bucket_count(members: int) -> int:
    """Return the number of hash buckets for a membership table of this size, always a power of two."""
    wanted = max(MIN_BUCKETS, members // MEMBERS_A_BUCKET)
    return min(MAX_BUCKETS, 1 << (wanted - 1).bit_length())


def bucket_hashes(claims: Iterable[tuple[int, int]], count: int) -> tuple[int, ...]:
    """Return one hash per bucket of the membership table: the XOR of the hashes of the bucket's entries.

    `claims` holds a (hash of the name, hash of the state) pair per member. `count` is the number of buckets.
    """
    hashes = [0] * count
    mask = count - 1
    for name, claim in claims:
        hashes[name & mask] ^= claim
    return tuple(hashes)


def hash_of_claim(claim: Claim) -> int:
    """Return a 64-bit hash of a member's state, which peers compare to find outdated table entries.

    The hash covers the member's name, state, boot ID and incarnation (SWIM's version number). A change to any
    other field increases the incarnation, so those fields need no hashing. New releases can therefore add
    fields without changing the hash.
    """
    return _hash(claim.name, claim.incarnation, claim.state.value, claim.record.boot)


@lru_cache(maxsize=CACHED_HASHES)
def _hash(name: str, incarnation: int, state: int, boot: int) -> int:
    text = f"{incarnation} {state} {boot} {name}"
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "big")
