"""Parses the Range header of a blob request (RFC 9110, section 14).

Only a single byte range is supported. As the RFC allows, other units, multiple ranges and malformed headers
are ignored, and the whole blob is served.
"""

import re
from dataclasses import dataclass

from spegel_gossip.oci.errors import InvalidRangeError

# No blob needs 20 digits, and int() refuses more than 4,300: the bound keeps every match convertible.
_INT_RANGE = re.compile(r"([0-9]{1,30})-([0-9]{1,30})?")
_SUFFIX_RANGE = re.compile(r"-([0-9]{1,30})")
_OPTIONAL_WHITESPACE = " \t"


@dataclass(frozen=True, slots=True)
class ByteRange:
    """A range of bytes in a blob, from `start` (inclusive) to `stop` (exclusive).

    `parse_range` never returns an empty range.
    """

    start: int
    stop: int

    @property
    def length(self) -> int:
        return self.stop - self.start

    def content_range(self, size: int) -> str:
        """Return the Content-Range header for a 206 response with this range of a blob of `size` bytes."""
        return f"bytes {self.start}-{self.stop - 1}/{size}"


def unsatisfied_content_range(size: int) -> str:
    """Return the Content-Range header for a 416 response about a blob of `size` bytes."""
    return f"bytes */{size}"


@dataclass(frozen=True, slots=True)
class RequestedRange:
    """A parsed Range header that has not yet been checked against the blob's size."""

    header: str
    start: int | None
    """The offset of the first byte, or None for a suffix range."""

    last: int | None
    """The offset of the last requested byte, or None to read to the end of the blob.

    For a suffix range such as `bytes=-500`, this is the number of bytes requested instead.
    """

    def within(self, size: int) -> ByteRange | None:
        """Return the bytes to serve from a blob of `size` bytes, or None to serve the whole blob.

        Raises:
            InvalidRangeError: the range is unsatisfiable.
        """
        if self.start is None:
            count = self.last or 0
            if count == 0:
                raise InvalidRangeError(self.header, size)
            # A 206 cannot be empty, so a suffix of an empty blob is served as the whole blob.
            return ByteRange(max(0, size - count), size) if size else None
        if self.start >= size:
            raise InvalidRangeError(self.header, size)
        return ByteRange(self.start, size if self.last is None else min(self.last + 1, size))


def parse_range_header(header: str | None) -> RequestedRange | None:
    """Parse a single byte range, or return None if the header should be ignored."""
    if header is None:
        return None
    unit, _, range_set = header.strip(_OPTIONAL_WHITESPACE).partition("=")
    # Range units are compared without regard to case (section 14.1).
    if unit.lower() != "bytes":
        return None
    # A list may have empty elements (section 5.6.1.2): `0-4,` is one range.
    ranges = [part for part in (p.strip(_OPTIONAL_WHITESPACE) for p in range_set.split(",")) if part]
    if len(ranges) != 1:
        return None
    if (suffix := _SUFFIX_RANGE.fullmatch(ranges[0])) is not None:
        return RequestedRange(header, None, int(suffix[1]))
    if (match := _INT_RANGE.fullmatch(ranges[0])) is None:
        return None
    start, last = int(match[1]), None if match[2] is None else int(match[2])
    return None if last is not None and last < start else RequestedRange(header, start, last)


def parse_range(header: str | None, size: int) -> ByteRange | None:
    """Parse a Range header and resolve it for a blob of `size` bytes.

    Returns None if the header is absent or ignored, in which case the whole blob is served. A range that
    extends beyond the blob is truncated.

    Raises:
        InvalidRangeError: the range is well formed but lies outside the blob.
    """
    requested = parse_range_header(header)
    return None if requested is None else requested.within(size)
