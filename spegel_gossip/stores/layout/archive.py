"""Unpacks a tar archive, in OCI or legacy `docker save` format, into an image layout.

`docker buildx --output type=oci`, `docker save` and `skopeo copy … oci-archive:` write a layout. Older Docker
releases and Podman write `manifest.json` instead, which lists a config and uncompressed layers. Every file is
stored under its digest, so an archive cannot choose the paths that are written.
"""

import errno
import json
import os
import posixpath
import shutil
import subprocess
import tarfile
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from lzma import LZMAError
from pathlib import Path
from typing import IO, Any

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.stores.inventory import tag_of
from spegel_gossip.stores.layout.directory import INDEX_NAME, LayoutDirectory
from spegel_gossip.stores.layout.index import MAX_INDEX_BYTES, ImageIndex, descriptor_json

MAX_FILES = 200_000

READ_BYTES = 1024 * 1024

_ZSTD = b"\x28\xb5\x2f\xfd"
_GZIP = b"\x1f\x8b"
_ZIP = b"PK\x03\x04"
_DOCKER_INDEX = "manifest.json"
_READ_ONLY = 0o444

_LAYER = "application/vnd.oci.image.layer.v1.tar"


def unpack(archive: Path, into: Path, *, check_cancelled: Callable[[], None] = lambda: None) -> None:
    """Unpack a tar file, optionally compressed with gzip, bzip2, xz or zstd, into an empty directory.

    This blocks, so run it in a worker thread. `check_cancelled` is called periodically, and raises to abort.

    Raises:
        ContentStoreUnavailableError: the archive is unreadable or invalid, or `into` cannot be written.
    """
    extractor = _Extractor(into, check_cancelled)
    try:
        with _open_decompressed(archive) as stream, tarfile.open(fileobj=stream, mode="r|*") as members:
            extractor.extract(members)
        extractor.finish(archive)
    except (tarfile.TarError, EOFError, zlib.error, LZMAError) as exc:
        raise ContentStoreUnavailableError(
            f"{archive} is neither a directory nor a complete archive of an OCI image layout ({exc})"
        ) from exc
    except OSError as exc:
        raise ContentStoreUnavailableError(
            f"{archive} cannot be unpacked into {into}: {exc.strerror or exc}; {_remedy(exc, archive)}"
        ) from exc


def _remedy(error: OSError, archive: Path) -> str:
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return "set TMPDIR to a directory with more space"
    if error.filename == str(archive):
        return "check the archive's path and permissions"
    return "check that the archive is readable and that TMPDIR is writable"


@contextmanager
def _open_decompressed(archive: Path) -> Iterator[IO[bytes]]:
    with archive.open("rb") as file:
        head = file.peek(len(_ZSTD))[: len(_ZSTD)]
        if head == _ZIP:
            raise ContentStoreUnavailableError(
                f"{archive} is a zip archive, which is not supported: unpack it, and pass the directory"
            )
        if head != _ZSTD:
            yield file
            return
        if not file.seekable():
            raise ContentStoreUnavailableError(
                f"{archive} is compressed with zstd: pipe it through `zstd -dc`"
            )
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        program = shutil.which("zstd")
        if program is None:
            raise ContentStoreUnavailableError(
                f"{archive} is compressed with zstd: install zstd, or decompress it first"
            )
        with subprocess.Popen([program, "-dcq"], stdin=file, stdout=subprocess.PIPE) as process:  # noqa: S603
            if process.stdout is None:
                raise AssertionError
            try:
                yield process.stdout
            finally:
                process.kill()


class _Extractor:
    """Extracts one tar archive into an image layout."""

    def __init__(self, into: Path, check_cancelled: Callable[[], None]) -> None:
        self._layout = LayoutDirectory(into)
        self._check_cancelled = check_cancelled
        self._files: dict[str, Descriptor] = {}
        self._links: dict[str, str] = {}
        self._documents: dict[str, tuple[str, bytes]] = {}

    def extract(self, members: tarfile.TarFile) -> None:
        self._layout.create()
        for number, member in enumerate(members, start=1):
            if number > MAX_FILES:
                raise tarfile.ReadError(f"the archive has more than {MAX_FILES} files")
            name = _normalize_path(member.name)
            folder, _, base = name.rpartition("/")
            if member.issym():
                self._links[name] = _normalize_path(f"{folder}/{member.linkname}")
            elif member.islnk():
                self._links[name] = _normalize_path(member.linkname)
            elif member.isfile() and (file := members.extractfile(member)) is not None:
                # The layout may be in a folder of the archive: `tar -c images`.
                if base in {INDEX_NAME, _DOCKER_INDEX} and base not in self._documents:
                    self._documents[base] = folder, file.read(MAX_INDEX_BYTES + 1)
                else:
                    self._files[name] = self._put(file, name)

    def _put(self, file: IO[bytes], name: str) -> Descriptor:
        """Store a file as a blob under its digest."""
        expected = _digest_of(name)
        hasher = (expected or Digest.of(b"")).hasher()
        temporary = self._layout.path / "arriving"
        size, head = 0, b""
        with temporary.open("wb") as blob:
            while data := file.read(READ_BYTES):
                self._check_cancelled()
                hasher.update(data)
                blob.write(data)
                size, head = size + len(data), head or data[: len(_GZIP)]
        digest = Digest("sha256" if expected is None else expected.algorithm, hasher.hexdigest())
        if expected not in {None, digest}:
            raise tarfile.ReadError(f"the archive member {name} does not match its digest")
        temporary.chmod(_READ_ONLY)
        temporary.replace(self._layout.content.blob_path(digest))
        return Descriptor(digest, size, f"{_LAYER}+gzip" if head == _GZIP else _LAYER)

    def finish(self, archive: Path) -> None:
        """Write `index.json`, either from the archive or converted from Docker's `manifest.json`."""
        if INDEX_NAME in self._documents:
            (self._layout.path / INDEX_NAME).write_bytes(self._documents[INDEX_NAME][1])
            return
        try:
            folder, content = self._documents.get(_DOCKER_INDEX, ("", b""))
            index = ImageIndex.empty()
            for image in json.loads(content):
                index = self._with_image(index, image, folder)
        except (ValueError, RecursionError, KeyError, TypeError, AttributeError) as exc:
            raise ContentStoreUnavailableError(
                f"{archive} holds no OCI image layout and no `docker save` images"
            ) from exc
        (self._layout.path / INDEX_NAME).write_bytes(index.encode())

    def _with_image(self, index: ImageIndex, image: dict[str, Any], folder: str) -> ImageIndex:
        config = self._find(f"{folder}/{image['Config']}")
        layers = [self._find(f"{folder}/{layer}") for layer in image["Layers"]]
        manifest = {
            "schemaVersion": 2,
            "mediaType": types.OCI_MANIFEST,
            "config": descriptor_json(Descriptor(config.digest, config.size, types.OCI_CONFIG)),
            "layers": [descriptor_json(layer) for layer in layers],
        }
        content = json.dumps(manifest).encode()
        if len(content) > MAX_MANIFEST_BYTES:
            raise ValueError("the image has too many layers for one manifest")
        target = Descriptor(Digest.of(content), len(content), types.OCI_MANIFEST)
        Path(self._layout.content.blob_path(target.digest)).write_bytes(content)
        names = [
            tag for name in image.get("RepoTags") or () if (tag := tag_of(_qualified_name(name))) is not None
        ]
        for name in names:
            index = index.with_tag(name, target, time.time())
        return index if names else index.with_unnamed(target)

    def _find(self, name: str) -> Descriptor:
        name = _normalize_path(name)
        return self._files[self._links.get(name, name)]


def _normalize_path(name: str) -> str:
    return posixpath.normpath(f"/{name}").lstrip("/")


def _digest_of(name: str) -> Digest | None:
    """Return the digest that a `blobs/ALGORITHM/HEX` path implies, or None for other paths."""
    folder, algorithm, digits = ["", "", *name.split("/")][-3:]
    return Digest.parse_or_none(f"{algorithm}:{digits}") if folder == "blobs" else None


def _qualified_name(name: str) -> str:
    return name if "/" in name else f"docker.io/library/{name}"
