"""Images with given layer sizes, made of this machine's files."""

import gzip
import hashlib
import io
import random
import tarfile
import zlib
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import BinaryIO

from lab.images import LAYER_GZIP, Artifact, Blob, image_of

LAYERS = (28_200_000, 3_300, 49_900_000, 1_700_000, 448)
"""The compressed layer sizes of node:22-slim."""

PROGRAMS = (Path("/usr/bin"), Path("/usr/lib"))
SMALL_FILES = (Path("/usr/include"), Path("/usr/share"))
"""Headers, scripts and documents, which inflate further than programs, and take far longer to unpack."""

RANDOM_BYTES: tuple[Path, ...] = ()
"""No files of this machine, but bytes that do not compress and are quick to unpack, as model weights are."""

RANDOM_FILE_BYTES = 4_000_000

END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)


def image(label: str, sizes: Sequence[int], sources: tuple[Path, ...] = PROGRAMS) -> Artifact:
    """Return an image that shares no layer or snapshot with an image of another label."""
    return image_of(layers(label, sizes, sources), label, "amd64")


def layers(label: str, sizes: Sequence[int], sources: tuple[Path, ...] = PROGRAMS) -> list[tuple[Blob, str]]:
    """Return layers of about the given sizes, with their diff IDs.

    A layer is two gzip members: a file that holds the label, and then the files that all images reuse.
    That adds about 150 bytes to each size.
    """
    made = []
    for number, size in enumerate(sizes):
        own = _tar_entry(f"label-{number}", label.encode())
        plain, compressed = archive(size, sources)
        diff_id = hashlib.sha256(own)
        diff_id.update(plain)
        blob = Blob.of(LAYER_GZIP, gzip.compress(own, mtime=0) + compressed)
        made.append((blob, f"sha256:{diff_id.hexdigest()}"))
    return made


def archive(size: int, sources: tuple[Path, ...] = PROGRAMS) -> tuple[bytes, bytes]:
    """Return a tar archive that compresses to about `size` bytes, and its gzipped form."""
    return _archive(size, sources)


@cache
def _archive(size: int, sources: tuple[Path, ...]) -> tuple[bytes, bytes]:
    compressor = zlib.compressobj(level=4, wbits=zlib.MAX_WBITS | 16)
    entries, compressed = [], bytearray()
    files = _files(sources) if sources else _random_files(random.Random(size))
    while len(compressed) < size:
        with next(files) as file:
            entries.append(_tar_entry(f"{size}/{len(entries)}", file.read(size - len(compressed))))
        compressed += compressor.compress(entries[-1]) + compressor.flush(zlib.Z_SYNC_FLUSH)
    compressed += compressor.compress(END_OF_ARCHIVE) + compressor.flush()
    return b"".join([*entries, END_OF_ARCHIVE]), bytes(compressed)


def _random_files(rng: random.Random) -> Iterator[BinaryIO]:
    while True:
        yield io.BytesIO(rng.randbytes(RANDOM_FILE_BYTES))


def _files(sources: Sequence[Path]) -> Iterator[BinaryIO]:
    for source in cycle(sources):
        paths = sorted(source.rglob("*"))
        yield from (path.open("rb") for path in paths if path.is_file() and not path.is_symlink())


def _tar_entry(name: str, content: bytes) -> bytes:
    header = tarfile.TarInfo(name)
    header.size = len(content)
    return header.tobuf() + content + bytes(-len(content) % tarfile.BLOCKSIZE)
