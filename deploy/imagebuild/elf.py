"""Strips ELF files. The host's `strip`, if it has one, knows only the host's architecture."""

import struct

MAGIC = b"\x7fELF\x02\x01"
"""A 64-bit, little-endian file, as on amd64 and arm64."""

SEGMENT_TABLE = struct.Struct("<32xQ14xHH6x")  # e_phoff, e_phentsize, e_phnum
SEGMENT = struct.Struct("<8xQ16xQ")  # p_offset, p_filesz


def strip(library: bytes) -> bytes:
    """Keep only what the dynamic loader reads: the header and the segments, at their original offsets."""
    if not library.startswith(MAGIC):
        return library
    table, entry_size, count = SEGMENT_TABLE.unpack_from(library)
    segments = [SEGMENT.unpack_from(library, table + number * entry_size) for number in range(count)]
    kept = [(0, SEGMENT_TABLE.size), (table, count * entry_size), *segments]
    stripped = bytearray(max(offset + size for offset, size in kept))
    for offset, size in kept:
        stripped[offset : offset + size] = library[offset : offset + size]
    struct.pack_into("<Q", stripped, 40, 0)  # e_shoff
    struct.pack_into("<HH", stripped, 60, 0, 0)  # e_shnum, e_shstrndx
    return bytes(stripped)
