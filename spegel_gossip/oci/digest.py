"""OCI content digests, validated once on parsing."""

import hashlib
import re
from dataclasses import dataclass
from sys import intern
from typing import Protocol, Self

from spegel_gossip.oci.errors import InvalidDigestError

_DIGEST = re.compile(r"sha256:([0-9a-f]{64})|sha512:([0-9a-f]{128})")


class Hasher(Protocol):
    """The subset of hashlib's hash object interface that digest verification uses."""

    def update(self, data: bytes | memoryview, /) -> None:
        """Add bytes to the hash."""

    def hexdigest(self) -> str:
        """Return the hash of all bytes so far, in hexadecimal."""


@dataclass(frozen=True, slots=True, order=True)
class Digest:
    """A validated sha256 or sha512 digest."""

    algorithm: str
    hex: str

    def __hash__(self) -> int:
        return hash(self.hex)  # a string remembers its hash

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a digest of the form `algorithm:hex`.

        Raises:
            InvalidDigestError: if `text` is not a sha256 or sha512 digest.
        """
        digest = cls.parse_or_none(text)
        if digest is None:
            raise InvalidDigestError(text)
        return digest

    @classmethod
    def parse_or_none(cls, text: str) -> Self | None:
        """Like `parse`, but return None for invalid input."""
        match = _DIGEST.fullmatch(text)
        if match is None:
            return None
        return cls("sha256", intern(match[1])) if match[1] else cls("sha512", intern(match[2]))

    @classmethod
    def of(cls, data: bytes) -> Self:
        """Return the sha256 digest of `data`."""
        return cls("sha256", hashlib.sha256(data).hexdigest())

    def matches(self, data: bytes) -> bool:
        """Return whether `data` has this digest."""
        hasher = self.hasher()
        hasher.update(data)
        return hasher.hexdigest() == self.hex

    def hasher(self) -> Hasher:
        """Return a fresh hasher of this digest's algorithm."""
        return hashlib.new(self.algorithm)

    def __str__(self) -> str:
        return f"{self.algorithm}:{self.hex}"


def is_short_digest(text: str) -> bool:
    """Return whether a text is the beginning of a digest, as tables print it. It may lack the algorithm."""
    return re.fullmatch(r"(sha256:|sha512:)?[0-9a-f]{12,63}|[0-9a-f]{64}", text) is not None
