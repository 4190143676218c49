import errno
import json
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from fakes.virtual_time import settle
from integration.stores.layout_bench import blob_path, open_new, put, ref_of
from lab.process import WAIT_TIMEOUT
from lab.rights import UNSHARE, needs_namespaces
from spegel_gossip.interfaces.content import (
    ContentMismatchError,
    ContentNotFoundError,
    ContentStoreUnavailableError,
    ContentWriter,
    Ingest,
)
from spegel_gossip.oci import media_type as types
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.layout.directory import LayoutDirectory, LockedError
from spegel_gossip.stores.layout.writer import LayoutWriter, open_ingest_file

MIB = 1024 * 1024
DATA = random.Random(1).randbytes(3 * MIB + 5)
DIGEST = Digest.of(DATA)
NAME = TagName("registry.test", "app", "v1")


@pytest.fixture
async def writer(tmp_path: Path) -> LayoutWriter:
    writer = LayoutWriter(tmp_path / "layout", time.time)
    await writer.create()
    return writer


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "layout"


def ingest_of(root: Path, digest: Digest) -> Path:
    return root / "ingest" / f"{digest.algorithm}-{digest.hex}"


async def test_the_writer_implements_the_interface(writer: LayoutWriter) -> None:
    port: ContentWriter = writer
    ingest = await port.open_ingest(ref_of(DIGEST), DIGEST, len(DATA))

    assert isinstance(ingest, Ingest)
    await ingest.abort()


async def test_an_ingest_has_its_ref_and_total_before_its_first_byte(
    writer: LayoutWriter, root: Path
) -> None:
    ingest = await open_new(writer, DIGEST, len(DATA))

    path = ingest_of(root, DIGEST)
    assert (path / "ref").read_text() == ref_of(DIGEST)
    assert (path / "total").read_text() == str(len(DATA))
    assert (path / "data").stat().st_size == 0
    await ingest.write(DATA[:MIB])
    assert (path / "data").read_bytes() == DATA[:MIB]
    await ingest.abort()
    assert not path.exists()


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
async def test_a_commit_leaves_a_read_only_blob_and_no_ingest(
    writer: LayoutWriter, root: Path, algorithm: str
) -> None:
    hasher = Digest(algorithm, "").hasher()
    hasher.update(DATA)
    digest = Digest(algorithm, hasher.hexdigest())
    ingest = await open_new(writer, digest, len(DATA))
    await ingest.write(DATA)
    assert not blob_path(root, digest).exists()

    await ingest.commit()

    assert blob_path(root, digest).read_bytes() == DATA
    assert blob_path(root, digest).stat().st_mode & 0o777 == 0o444
    assert not ingest_of(root, digest).exists()
    assert await writer.open_ingest(ref_of(digest), digest, len(DATA)) is None


async def test_closing_an_ingest_twice_does_nothing(writer: LayoutWriter, root: Path) -> None:
    ingest = await open_new(writer, DIGEST, len(DATA))
    await ingest.write(DATA)
    await ingest.commit()

    await ingest.abort()
    await ingest.keep()

    assert blob_path(root, DIGEST).exists()


@pytest.mark.parametrize(
    ("total", "pieces"),
    [
        (len(DATA), [DATA[:-1]]),
        (len(DATA), [DATA[:-1] + b"x"]),
        (0, [DATA[:-1]]),
        (0, [DATA, b"x"]),
        (0, []),
    ],
    ids=["short", "wrong", "short of unknown", "long of unknown", "empty"],
)
async def test_mismatching_data_is_never_committed(
    writer: LayoutWriter, root: Path, total: int, pieces: list[bytes]
) -> None:
    ingest = await open_new(writer, DIGEST, total)
    for piece in pieces:
        await ingest.write(piece)

    with pytest.raises(ContentMismatchError, match=str(DIGEST)):
        await ingest.commit()

    assert not blob_path(root, DIGEST).exists()
    assert not ingest_of(root, DIGEST).exists()
    await put(writer, DATA)
    assert blob_path(root, DIGEST).read_bytes() == DATA


async def test_excess_bytes_are_rejected_on_write(writer: LayoutWriter, root: Path) -> None:
    ingest = await open_new(writer, DIGEST, 10)
    await ingest.write(DATA[:8])

    with pytest.raises(ContentMismatchError, match="10"):
        await ingest.write(DATA[8:11])

    assert not ingest_of(root, DIGEST).exists()


async def test_an_ingest_that_was_kept_is_resumed_where_it_stopped(writer: LayoutWriter, root: Path) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    await first.write(DATA[: 2 * MIB])
    await first.keep()

    second = await open_new(writer, DIGEST, 0)
    assert (second.offset, second.total) == (2 * MIB, len(DATA))
    await second.write(DATA[2 * MIB :])
    await second.commit()

    assert blob_path(root, DIGEST).read_bytes() == DATA


async def test_a_corrupt_resumed_ingest_is_not_committed(writer: LayoutWriter, root: Path) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    await first.write(DATA[:MIB])
    await first.keep()
    # After a power cut, a file can have its length but not its data.
    (ingest_of(root, DIGEST) / "data").write_bytes(bytes(MIB))

    second = await open_new(writer, DIGEST, len(DATA))
    await second.write(DATA[second.offset :])
    with pytest.raises(ContentMismatchError):
        await second.commit()

    await put(writer, DATA)


async def test_an_oversized_leftover_ingest_is_restarted(writer: LayoutWriter, root: Path) -> None:
    first = await open_new(writer, DIGEST, 0)
    await first.write(DATA + b"more")
    await first.keep()

    second = await open_new(writer, DIGEST, len(DATA))

    assert second.offset == 0
    await second.abort()


async def test_a_writer_killed_between_sealing_and_renaming_is_resumed(
    writer: LayoutWriter, root: Path
) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    await first.write(DATA)
    await first.keep()
    (ingest_of(root, DIGEST) / "data").chmod(0o444)

    second = await open_new(writer, DIGEST, len(DATA))

    assert second.offset == len(DATA)
    assert (ingest_of(root, DIGEST) / "data").stat().st_mode & 0o200
    await second.commit()


async def test_the_leftover_ingest_of_a_committed_blob_is_removed(writer: LayoutWriter, root: Path) -> None:
    await put(writer, DATA)
    ingest_of(root, DIGEST).mkdir()
    (ingest_of(root, DIGEST) / "ref").write_text(ref_of(DIGEST))

    assert await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA)) is None

    assert not ingest_of(root, DIGEST).exists()


async def test_a_second_writer_waits_and_finds_the_blob(writer: LayoutWriter, nursery: trio.Nursery) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    results: list[Ingest | None] = []
    waited = trio.Event()

    async def second() -> None:
        results.append(await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA)))
        waited.set()

    nursery.start_soon(second)
    await first.write(DATA)
    assert not results
    await first.commit()
    with trio.fail_after(WAIT_TIMEOUT):
        await waited.wait()

    assert results == [None]


@pytest.mark.usefixtures("virtual_time")
async def test_a_second_writer_continues_when_the_first_stops(writer: LayoutWriter) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    await first.write(DATA[:MIB])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(put, writer, DATA)
        await settle()
        await first.keep()

    assert await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA)) is None


async def test_many_writers_of_the_same_blobs_write_each_once(writer: LayoutWriter, root: Path) -> None:
    blobs = [random.Random(seed).randbytes(MIB) for seed in range(5)]
    written: list[Digest] = []

    async def pull(data: bytes) -> None:
        digest = Digest.of(data)
        # Use a separate writer, as another thread or process would.
        ingest = await LayoutWriter(root, time.time).open_ingest(ref_of(digest), digest, len(data))
        if ingest is not None:
            written.append(digest)
            await ingest.write(data)
            await ingest.commit()

    async with trio.open_nursery() as nursery:
        for data in blobs * 8:
            nursery.start_soon(pull, data)

    assert sorted(written) == sorted(Digest.of(data) for data in blobs)


def test_an_ingest_removed_while_another_writer_opens_it_is_not_a_disk_error(root: Path) -> None:
    layout = LayoutDirectory(root)
    root.mkdir()
    layout.create()

    def come_and_go(count: int) -> int:
        opened = 0
        while opened < count:
            with suppress(LockedError):
                ingest = open_ingest_file(layout, ref_of(DIGEST), DIGEST, len(DATA))
                assert ingest is not None
                ingest.abort()
                opened += 1
        return opened

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(come_and_go, [100] * 4)) == [100] * 4


async def test_an_unrelated_file_at_the_ingest_path_is_reported(writer: LayoutWriter, root: Path) -> None:
    ingest_of(root, DIGEST).write_text("somebody's notes")

    with pytest.raises(ContentStoreUnavailableError, match="check the disk"):
        await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA))


@pytest.mark.usefixtures("virtual_time")
async def test_a_cancelled_wait_leaves_nothing_locked(writer: LayoutWriter) -> None:
    first = await open_new(writer, DIGEST, len(DATA))
    with trio.move_on_after(0.05) as scope:
        await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA))
    assert scope.cancelled_caught

    await first.abort()

    with trio.fail_after(WAIT_TIMEOUT):
        await put(writer, DATA)


def files_of(root: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in root.iterdir() if path.is_file()}


async def test_a_full_disk_leaves_the_index_as_it_was(writer: LayoutWriter, root: Path) -> None:
    digest = await put(writer, DATA)
    before = files_of(root)

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        with pytest.raises(ContentStoreUnavailableError, match=str(root)):
            await writer.tag(NAME, Descriptor(digest, len(DATA), types.OCI_MANIFEST))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert files_of(root) == before


async def test_a_full_disk_is_reported_and_written_data_is_kept(writer: LayoutWriter, root: Path) -> None:
    ingest = await open_new(writer, DIGEST, len(DATA))
    await ingest.write(DATA[:MIB])
    # Simulate a full disk with a file size limit.
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    ignored = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (MIB + 10, before[1]))
    try:
        with pytest.raises(ContentStoreUnavailableError, match="check the disk"):
            await ingest.write(DATA[MIB:])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, ignored)

    assert ingest.offset == MIB + 10
    await ingest.write(DATA[ingest.offset :])
    await ingest.commit()


async def test_a_ref_must_end_with_its_digest(writer: LayoutWriter) -> None:
    with pytest.raises(ValueError, match="does not end with"):
        await writer.open_ingest("layer", DIGEST, 1)


async def test_only_stored_content_can_be_tagged(writer: LayoutWriter, root: Path) -> None:
    with pytest.raises(ContentNotFoundError):
        await writer.tag(NAME, Descriptor(DIGEST, len(DATA), types.OCI_MANIFEST))
    await put(writer, DATA)

    await writer.tag(NAME, Descriptor(DIGEST, len(DATA), types.OCI_MANIFEST))

    (entry,) = json.loads((root / "index.json").read_bytes())["manifests"]
    assert (entry["digest"], entry["size"], entry["mediaType"]) == (
        str(DIGEST),
        len(DATA),
        types.OCI_MANIFEST,
    )
    assert entry["annotations"]["org.opencontainers.image.ref.name"] == str(NAME)
    assert entry["annotations"]["io.containerd.image.name"] == str(NAME)


async def test_an_index_with_null_manifests_can_be_tagged(writer: LayoutWriter, root: Path) -> None:
    (root / "index.json").write_text('{"schemaVersion": 2, "manifests": null}')
    await put(writer, DATA)

    await writer.tag(NAME, Descriptor(DIGEST, len(DATA), types.OCI_MANIFEST))

    assert len(json.loads((root / "index.json").read_bytes())["manifests"]) == 1


async def test_tags_set_at_the_same_time_are_all_kept(writer: LayoutWriter, root: Path) -> None:
    await put(writer, DATA)
    target = Descriptor(DIGEST, len(DATA), types.OCI_MANIFEST)
    names = [TagName("registry.test", "app", f"v{number}") for number in range(20)]

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(LayoutWriter(root, time.time).tag, name, target)

    entries = json.loads((root / "index.json").read_bytes())["manifests"]
    assert sorted(entry["annotations"]["io.containerd.image.name"] for entry in entries) == sorted(
        map(str, names)
    )


async def test_create_is_idempotent_and_rejects_unrelated_directories(tmp_path: Path) -> None:
    root = tmp_path / "layout"
    for _ in range(2):
        await LayoutWriter(root, time.time).create()
    assert json.loads((root / "oci-layout").read_bytes()) == {"imageLayoutVersion": "1.0.0"}

    # The content store of a containerd: `gc` would empty it.
    (tmp_path / "containerd" / "blobs" / "sha256").mkdir(parents=True)
    with pytest.raises(ContentStoreUnavailableError, match="'blobs'"):
        await LayoutWriter(tmp_path / "containerd", time.time).create()
    (root / "oci-layout").write_text('{"imageLayoutVersion": "2.0.0"}')
    with pytest.raises(ContentStoreUnavailableError, match=r"2\.0\.0"):
        await LayoutWriter(root, time.time).create()
    with pytest.raises(ContentStoreUnavailableError, match="cannot create an image layout"):
        await LayoutWriter(tmp_path / "missing" / "layout", time.time).create()


async def test_nothing_is_written_where_there_is_no_layout(tmp_path: Path) -> None:
    with pytest.raises(ContentStoreUnavailableError):
        await LayoutWriter(tmp_path / "missing", time.time).open_ingest(ref_of(DIGEST), DIGEST, 1)

    assert os.listdir(tmp_path) == []  # noqa: PTH208 - names are compared


@pytest.fixture
def other_disk() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        yield Path(path)


@pytest.mark.parametrize("linked", ["blobs", "blobs/sha256"])
async def test_blobs_may_be_on_another_disk(
    writer: LayoutWriter, root: Path, other_disk: Path, linked: str
) -> None:
    ingest = await open_new(writer, DIGEST, len(DATA))
    await ingest.write(DATA[:MIB])
    await ingest.keep()
    shutil.move(root / linked, other_disk / "there")
    (root / linked).symlink_to(other_disk / "there")

    await put(writer, DATA)

    assert blob_path(root, DIGEST).read_bytes() == DATA
    assert blob_path(root, DIGEST).stat().st_mode & 0o777 == 0o444
    assert list((root / "ingest").iterdir()) == []
    assert [path.name for path in blob_path(root, DIGEST).parent.iterdir()] == [DIGEST.hex]


async def test_the_ingest_is_kept_when_the_blob_disk_is_full(
    writer: LayoutWriter, root: Path, other_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(root / "blobs")
    (root / "blobs").symlink_to(other_disk)

    def copy_a_part(_source: Path, target: Path) -> None:
        target.write_bytes(DATA[:10])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as full:
        full.setattr(shutil, "copyfile", copy_a_part)
        with pytest.raises(ContentStoreUnavailableError, match="No space left"):
            await put(writer, DATA)

    assert list((other_disk / "sha256").iterdir()) == []
    ingest = await open_new(writer, DIGEST, len(DATA))
    assert ingest.offset == len(DATA)
    await ingest.commit()
    assert blob_path(root, DIGEST).read_bytes() == DATA


async def test_a_layout_can_be_created_with_its_blobs_on_another_disk(
    tmp_path: Path, other_disk: Path
) -> None:
    (tmp_path / "blobs").symlink_to(other_disk)
    writer = LayoutWriter(tmp_path, time.time)
    await writer.create()
    await put(writer, DATA)
    assert (other_disk / "sha256" / DIGEST.hex).read_bytes() == DATA


async def test_blobs_can_be_written_where_chmod_is_forbidden(
    writer: LayoutWriter, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # SMB shares and FAT file systems reject chmod.
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "chmod", refuse)
    monkeypatch.setattr(os, "fchmod", refuse)
    ingest = await open_new(writer, DIGEST, len(DATA))
    await ingest.write(DATA[:MIB])
    await ingest.keep()

    await put(writer, DATA)

    assert await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA)) is None


async def test_an_unmounted_blob_disk_is_reported(writer: LayoutWriter, root: Path) -> None:
    shutil.rmtree(root / "blobs")
    (root / "blobs").symlink_to("/nowhere")

    with pytest.raises(ContentStoreUnavailableError, match="blobs does not exist"):
        await writer.open_ingest(ref_of(DIGEST), DIGEST, len(DATA))


async def test_a_layout_can_be_created_next_to_file_system_artefacts(tmp_path: Path) -> None:
    for name in (".DS_Store", ".snapshot", "lost+found"):
        (tmp_path / name).mkdir()

    await LayoutWriter(tmp_path, time.time).create()


PUT_ONE = """
import sys, time, trio
from pathlib import Path
from integration.stores.layout_bench import put
from spegel_gossip.stores.layout.writer import LayoutWriter

async def main():
    writer = LayoutWriter(Path(sys.argv[1]), time.time)
    await writer.create()
    await put(writer, b"some bytes")

trio.run(main)
"""


@needs_namespaces("--mount")
@pytest.mark.parametrize("mounted", ["blobs", "blobs/sha256", "ingest"])
def test_a_part_of_a_layout_may_be_a_mount_of_the_same_disk(tmp_path: Path, mounted: str) -> None:
    root, volume = tmp_path / "layout", tmp_path / "volume"
    volume.mkdir()
    if mounted == "blobs":
        # A new volume, and nothing else yet.
        (volume / "lost+found").mkdir()
    else:
        root.mkdir()
        LayoutDirectory(root).create()
    (root / mounted).mkdir(parents=True, exist_ok=True)

    mount = 'mount --bind "$0" "$1" && exec "$2" -c "$3" "$4"'
    subprocess.run(
        [*UNSHARE, "--mount", "sh", "-c", mount, volume, root / mounted, sys.executable, PUT_ONE, root],
        check=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )

    digest = Digest.of(b"some bytes")
    blobs = volume if mounted == "blobs/sha256" else volume / "sha256" if mounted == "blobs" else None
    found = blob_path(root, digest) if blobs is None else blobs / digest.hex
    assert found.read_bytes() == b"some bytes"
