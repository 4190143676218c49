import bz2
import errno
import gzip
import io
import json
import lzma
import os
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from lab import images
from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.layout.archive import unpack
from spegel_gossip.stores.layout.directory import LayoutDirectory

IMAGE = images.image(31, [0, 50_000])
NAME = TagName("docker.io", "library/app", "v1")


def tar(files: Mapping[str, bytes], *, links: Mapping[str, str] = {}) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
        for name, target in links.items():
            member = tarfile.TarInfo(name)
            member.type, member.linkname = tarfile.SYMTYPE, target
            archive.addfile(member)
    return buffer.getvalue()


def layout_files(prefix: str = "") -> dict[str, bytes]:
    entry = IMAGE.root.descriptor(annotations={"io.containerd.image.name": str(NAME)})
    blobs = {
        f"{prefix}blobs/sha256/{blob.digest.removeprefix('sha256:')}": b"".join(blob.chunks())
        for blob in (*IMAGE.manifests, *IMAGE.blobs)
    }
    index = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
    return {**blobs, f"{prefix}index.json": index, f"{prefix}oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}


def zstd(data: bytes) -> bytes:
    return subprocess.run(["zstd", "-cq"], input=data, capture_output=True, check=True).stdout


def unpacked(tmp_path: Path, content: bytes) -> LayoutDirectory:
    (tmp_path / "archive").write_bytes(content)
    (tmp_path / "layout").mkdir()
    unpack(tmp_path / "archive", tmp_path / "layout")
    return LayoutDirectory(tmp_path / "layout")


@pytest.mark.parametrize("prefix", ["", "./", "images/"])
@pytest.mark.parametrize(
    "pack",
    [
        bytes,
        gzip.compress,
        bz2.compress,
        lzma.compress,
        pytest.param(zstd, marks=pytest.mark.skipif(shutil.which("zstd") is None, reason="needs zstd")),
    ],
)
def test_an_archive_unpacks_to_the_original_layout(
    tmp_path: Path, pack: Callable[[bytes], bytes], prefix: str
) -> None:
    layout = unpacked(tmp_path, pack(tar(layout_files(prefix))))

    (entry,) = layout.read_index().entries
    assert (entry.tag, str(entry.target.digest)) == (NAME, IMAGE.root.digest)
    assert {str(digest) for digest in layout.content.digests()} >= IMAGE.digests
    assert all(layout.read_only_size(digest) for digest in layout.content.digests())


def test_a_legacy_docker_archive_is_converted_to_a_layout(tmp_path: Path) -> None:
    config, *layers = (b"".join(blob.chunks()) for blob in IMAGE.blobs)
    saved = {
        "Config": "c.json",
        "RepoTags": ["app:v1", "r.example/app:v2"],
        "Layers": ["a/layer.tar", "b.tar"],
    }
    files = {"c.json": config, "a.tar": layers[0], "b.tar": layers[1]}
    files["manifest.json"] = json.dumps([saved]).encode()

    layout = unpacked(tmp_path, tar(files, links={"a/layer.tar": "../a.tar"}))

    first, second = layout.read_index().entries
    assert [first.tag, second.tag] == [NAME, TagName("r.example", "app", "v2")]
    manifest = json.loads(layout.content.read_manifest(first.target.digest))
    named = [manifest["config"], *manifest["layers"]]
    assert [one["digest"] for one in named] == [blob.digest for blob in IMAGE.blobs]


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"no archive",
        b"PK\x03\x04 a zip archive",
        tar({"readme": b"hello"}),
        tar({"manifest.json": b'[{"Config": "missing", "Layers": []}]'}),
        tar(layout_files())[:40_000],
        gzip.compress(tar(layout_files()))[:-2_000],
        tar({**layout_files(), f"blobs/sha256/{'0' * 64}": b"another"}),
    ],
)
def test_an_invalid_archive_gives_a_clear_error(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(ContentStoreUnavailableError, match="archive"):
        unpacked(tmp_path, content)


def test_nothing_is_written_outside_the_target_directory(tmp_path: Path) -> None:
    unpacked(tmp_path, tar({**layout_files(), "../../escaped": b"x", "/escaped": b"x"}))

    assert {path.name for path in tmp_path.iterdir()} == {"archive", "layout"}


@pytest.mark.parametrize("name", ["missing", "."])
def test_an_unreadable_archive_is_not_blamed_on_tmpdir(tmp_path, name):
    with pytest.raises(ContentStoreUnavailableError, match="check the archive's path and permissions"):
        unpack(tmp_path / name, tmp_path / "layout")


@pytest.mark.parametrize("step", ["chmod", "write_bytes"], ids=["blob", "index"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_more_space_is_advised_only_for_a_full_disk(tmp_path, monkeypatch, step, code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    (tmp_path / "archive").write_bytes(tar(layout_files()))
    monkeypatch.setattr(Path, step, fail)

    with pytest.raises(ContentStoreUnavailableError, match=os.strerror(code)) as raised:
        unpack(tmp_path / "archive", tmp_path / "layout")

    assert ("more space" in str(raised.value)) == (code != errno.EIO)
