"""Hashes member and cluster names to the 64-bit values that are sent in their place."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import Final

MAX_NAME_BYTES: Final = 253
"""Maximum length of a member name, which is the maximum length of a DNS name."""

NAME_HASH_BYTES = 8
CACHED_HASHES = 8192


@lru_cache(maxsize=CACHED_HASHES)
def name_hash(name: str) -> int:
    """Return the 64-bit hash of a member or cluster name.

    The result is never 0, which on the wire means "any recipient".
    """
    digest = hashlib.blake2b(name.encode(), digest_size=NAME_HASH_BYTES).digest()
    return int.from_bytes(digest, "big") or 1
