"""Validates members' names, and hashes names to the 64-bit values that are sent in their place."""

import hashlib
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta

MAX_NAME_BYTES: Final = 253
"""Maximum length of a member name, which is the maximum length of a DNS name."""

NAME_HASH_BYTES = 8
CACHED_HASHES = 8192

Name = Annotated[str, Meta(min_length=1)]
"""A member's name in a message. msgspec counts characters, so `check_text` limits its bytes."""


def check_text(*texts: str, max_bytes: int) -> None:
    """Raise `ValueError` for a text that is too long, or is not safe for terminals and logs."""
    for text in texts:
        if not text.isprintable() or len(text.encode()) > max_bytes:
            raise ValueError(f"a text field must be printable, and have at most {max_bytes} bytes")


@lru_cache(maxsize=CACHED_HASHES)
def name_hash(name: str) -> int:
    """Return the 64-bit hash of a member or cluster name.

    The result is never 0, which on the wire means "any recipient".
    """
    digest = hashlib.blake2b(name.encode(), digest_size=NAME_HASH_BYTES).digest()
    return int.from_bytes(digest, "big") or 1
