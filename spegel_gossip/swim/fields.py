"""Validators for unpacked msgpack fields. Each returns the typed value or raises `DecodeError`.

Errors name the value's type and never include the value: msgpack accepts arrays that are nested too deeply
for `repr`.
"""

from __future__ import annotations

from spegel_gossip.errors import DecodeError

# Limits for `integer`, by field width.
U8 = 1 << 8
U16 = 1 << 16
U32 = 1 << 32
U64 = 1 << 64


def field(fields: list[object], index: int) -> object:
    if index >= len(fields):
        raise DecodeError(f"message is too short: it has only {len(fields)} fields")
    return fields[index]


def listed(raw: object) -> list[object]:
    if not isinstance(raw, list):
        raise DecodeError(f"expected an array, got {type(raw).__name__}")
    return raw


def binary(raw: object) -> bytes:
    if not isinstance(raw, bytes):
        raise DecodeError(f"expected bytes, got {type(raw).__name__}")
    return raw


def integer(raw: object, limit: int) -> int:
    """Validate an integer in `range(limit)`."""
    # bool is a subclass of int in Python, but a separate type in msgpack.
    if not isinstance(raw, int) or isinstance(raw, bool) or not 0 <= raw < limit:
        raise DecodeError(f"expected an unsigned integer below {limit}, got {type(raw).__name__}")
    return raw


def text(raw: object, most: int, *, least: int = 0) -> str:
    """Validate a printable string of `least` to `most` UTF-8 bytes."""
    if not isinstance(raw, str) or not least <= len(raw.encode()) <= most or not raw.isprintable():
        # Names go to terminals and logs: no control characters.
        raise DecodeError(f"expected printable text of {least}-{most} bytes, got {type(raw).__name__}")
    return raw
