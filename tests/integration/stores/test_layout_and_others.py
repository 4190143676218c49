"""Changes that other programs make to a layout while a node watches it."""

import json
import os
import random
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from zlib import crc32

import pytest
import trio

from integration.stores.conformance import content_of, read_all, root_of
from integration.stores.layout_bench import LayoutBench, blob_path, open_new, put
from lab import images
from lab.process import wait_until
from spegel_gossip.interfaces.content import BlobAdded, ContentNotFoundError, PartialStatus
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores import disk_watch
from spegel_gossip.stores.layout.directory import INDEX_NAME, LayoutDirectory
from spegel_gossip.stores.layout.index import ImageIndex
from spegel_gossip.stores.layout.store import LayoutStore
from spegel_gossip.stores.layout.watcher import LayoutConfig
from spegel_gossip.util.inotify import FileEvent, Inotify

MIB = 1024 * 1024
NAME = TagName("registry.test", "app", "v1")
SKOPEO = pytest.mark.skipif(shutil.which("skopeo") is None, reason="skopeo is not installed")


@pytest.fixture
async def bench(request: pytest.FixtureRequest, tmp_path: Path, nursery: trio.Nursery) -> LayoutBench:
    bench = LayoutBench(tmp_path / "layout", crc32(request.node.name.encode()))
    await bench.writer.create()
    nursery.start_soon(bench.store.run, bench.observer.emit)
    await bench.observer.until(lambda: bench.store.availability().is_connected)
    return bench


async def skopeo(*arguments: str) -> str:
    result = await trio.run_process(
        ["skopeo", *arguments], capture_stdout=True, stderr=subprocess.STDOUT, check=False
    )
    assert result.returncode == 0, result.stdout.decode()
    return result.stdout.decode()


async def test_a_blob_that_another_program_moved_in_is_hashed_and_sealed(bench: LayoutBench) -> None:
    data = random.Random(1).randbytes(MIB)
    digest = Digest.of(data)
    new = bench.root / "new"
    new.write_bytes(data)

    new.rename(blob_path(bench.root, digest))
    await bench.observer.until(lambda: digest in bench.observer.blobs)

    assert await read_all(bench.store, digest) == data
    assert blob_path(bench.root, digest).stat().st_mode & 0o222 == 0


async def test_a_file_that_does_not_match_its_digest_is_never_shared(bench: LayoutBench) -> None:
    digest = Digest.of(b"right")
    blob_path(bench.root, digest).write_bytes(b"wrong")
    # Files are verified in order, so this one is processed after the first.
    other = Digest.of(b"other")
    blob_path(bench.root, other).write_bytes(b"other")
    await bench.observer.until(lambda: other in bench.observer.blobs)

    assert digest not in bench.store.blobs()
    with pytest.raises(ContentNotFoundError):
        await bench.store.open(digest)

    # The writer replaces the corrupt file.
    await put(bench.writer, b"right")
    await bench.observer.until(lambda: digest in bench.observer.blobs)
    assert await read_all(bench.store, digest) == b"right"


def until_writable(path: Path) -> None:
    wait_until(lambda: path.stat().st_mode & stat.S_IWUSR != 0, what=f"{path} to lose its seal", timeout=30.0)


async def test_a_corrupt_file_is_not_trusted_after_becoming_read_only(
    bench: LayoutBench, nursery: trio.Nursery
) -> None:
    digest, other = Digest.of(b"right"), Digest.of(b"other")
    # Simulate an interrupted extraction.
    descriptor = os.open(blob_path(bench.root, digest), os.O_WRONLY | os.O_CREAT, 0o444)
    os.write(descriptor, b"rig")
    os.close(descriptor)
    await trio.to_thread.run_sync(until_writable, blob_path(bench.root, digest))
    blob_path(bench.root, other).write_bytes(b"other")
    await bench.observer.until(lambda: other in bench.observer.blobs)

    later = LayoutBench(bench.root, 1)
    nursery.start_soon(later.store.run, later.observer.emit)
    await later.observer.until(lambda: other in later.observer.blobs)

    assert digest not in later.store.blobs()


@pytest.mark.parametrize("is_ours", [True, False])
async def test_files_truncated_by_an_interrupted_copy_are_not_shared(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, is_ours: bool
) -> None:
    artifact = images.image(3, [0, MIB])
    *_, other, layer = (Digest.parse(blob.digest) for blob in artifact.blobs)
    bench = LayoutBench(tmp_path / "layout", 1)
    await bench.writer.create()
    await bench.put_image(artifact, NAME)
    # `cp` gives a file its mode before its bytes.
    blob_path(bench.root, layer).chmod(0o644)
    os.truncate(blob_path(bench.root, layer), 1000)
    blob_path(bench.root, layer).chmod(0o444)
    if not is_ours:
        # The file then stays read-only although it is known to be corrupt.
        monkeypatch.setattr(os, "fchmod", refuse)
    bench.store = LayoutStore(LayoutConfig(root=bench.root, poll_interval=0.01, reconcile_interval=0.01))
    nursery.start_soon(bench.store.run, bench.observer.emit)
    await bench.observer.until(lambda: other in bench.observer.blobs)

    with pytest.raises(ContentNotFoundError):
        await bench.store.open(layer)
    # The blob is not shared after another rescan either.
    blob_path(bench.root, Digest.of(b"later")).write_bytes(b"later")
    await bench.observer.until(lambda: Digest.of(b"later") in bench.observer.blobs)
    assert layer not in [event.digest for event in bench.observer.events if isinstance(event, BlobAdded)]
    assert NAME not in bench.store.tags()

    monkeypatch.undo()
    await bench.put_image(artifact, NAME)
    assert len(await read_all(bench.store, layer)) == MIB


def refuse(*_: object) -> None:
    raise PermissionError


async def test_a_blob_written_in_place_is_shared_once_complete(bench: LayoutBench) -> None:
    data = random.Random(2).randbytes(2 * MIB)
    digest = Digest.of(data)
    # tar creates the file read-only before writing its content.
    descriptor = os.open(blob_path(bench.root, digest), os.O_WRONLY | os.O_CREAT, 0o444)
    os.write(descriptor, data[:MIB])
    other = await put(bench.writer, b"other")
    await bench.observer.until(lambda: other in bench.observer.blobs)
    assert digest not in bench.store.blobs()

    os.write(descriptor, data[MIB:])
    os.close(descriptor)
    await bench.observer.until(lambda: digest in bench.observer.blobs)

    assert [event.size for event in bench.observer.events if isinstance(event, BlobAdded)][-1] == len(data)
    assert await read_all(bench.store, digest) == data


async def test_an_overwritten_blob_is_withdrawn(bench: LayoutBench) -> None:
    digest = await put(bench.writer, b"the bytes")
    await bench.observer.until(lambda: digest in bench.observer.blobs)

    blob_path(bench.root, digest).chmod(0o644)
    blob_path(bench.root, digest).write_bytes(b"others")
    await bench.observer.until(lambda: digest not in bench.observer.blobs)

    with pytest.raises(ContentNotFoundError):
        await bench.store.open(digest)


async def test_a_layout_unpacked_over_a_watched_one_is_shared(bench: LayoutBench, tmp_path: Path) -> None:
    packed = LayoutBench(tmp_path / "packed", 1)
    await packed.writer.create()
    await packed.put_image(images.image(1, [0, 3 * MIB]), NAME)
    archive = str(tmp_path / "layout.tar")
    await trio.run_process(["tar", "-C", str(packed.root), "-cf", archive, "."])

    await trio.run_process(["tar", "-C", str(bench.root), "-xf", archive])
    await bench.observer.until(lambda: NAME in bench.observer.tags)

    assert bench.observer.blobs == bench.store.blobs()


async def test_existing_content_is_found_at_startup(tmp_path: Path, nursery: trio.Nursery) -> None:
    bench = LayoutBench(tmp_path / "layout", 1)
    await bench.writer.create()
    artifact = images.index(1)
    await bench.put_image(artifact, NAME)
    for blob in artifact.blobs[:2]:
        # skopeo leaves blobs writable.
        blob_path(bench.root, Digest.parse(blob.digest)).chmod(0o644)
    half = await open_new(bench.writer, Digest.of(b"half"), 4)
    await half.write(b"ha")
    # A store that is not running looks the blob up on demand.
    assert await bench.store.size(root_of(artifact)) == artifact.root.size

    nursery.start_soon(bench.store.run, bench.observer.emit)
    await bench.observer.until(lambda: len(bench.observer.blobs) == len(artifact.digests))

    assert bench.store.partials() == {Digest.of(b"half"): PartialStatus(2, 4)}
    await bench.observer.until(lambda: NAME in bench.observer.tags)
    assert (await bench.store.resolve(NAME)).target.digest == root_of(artifact)
    await half.keep()


async def test_an_index_that_is_being_written_loses_no_tag(bench: LayoutBench) -> None:
    await bench.put_image(images.image(1), NAME)
    await bench.observer.until(lambda: NAME in bench.observer.tags)
    index = bench.root / "index.json"
    text = index.read_text()

    # As skopeo writes it: truncated first.
    with index.open("w") as file:
        file.write(text[:100])
        file.flush()
        await put(bench.writer, b"meanwhile")
        await bench.observer.until(lambda: Digest.of(b"meanwhile") in bench.observer.blobs)
        assert NAME in bench.store.tags()
        file.write(text[100:])
    await bench.observer.until(lambda: bench.store.availability().is_connected)

    assert NAME in bench.store.tags()


async def test_hashing_may_take_longer_than_the_reconcile_interval(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a network share, chmod can fail even for a valid blob.
    monkeypatch.setattr(os, "fchmod", refuse)
    bench = LayoutBench(tmp_path / "layout", 1)
    await bench.writer.create()
    data = bytes(128 * MIB)
    blob_path(bench.root, Digest.of(data)).write_bytes(data)

    bench.store = LayoutStore(LayoutConfig(root=bench.root, poll_interval=0.001, reconcile_interval=0.001))
    nursery.start_soon(bench.store.run, bench.observer.emit)

    await bench.observer.until(lambda: Digest.of(data) in bench.observer.blobs)


async def test_remote_writes_to_a_network_share_are_found_promptly(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    class NoNews(Inotify):
        """Simulates a network share, where inotify reports only local writes."""

        def read(self) -> Iterator[FileEvent]:
            list(super().read())
            return iter(())

    monkeypatch.setattr(disk_watch, "Inotify", NoNews)
    bench = LayoutBench(tmp_path / "layout", 1)
    await bench.writer.create()
    nursery.start_soon(bench.store.run, bench.observer.emit)
    await bench.observer.until(lambda: bench.store.availability().is_connected)

    await bench.put_image(images.image(4), NAME)

    await bench.observer.until(lambda: NAME in bench.observer.tags)


async def test_a_layout_that_vanishes_and_returns_is_watched_again(bench: LayoutBench) -> None:
    await bench.put_image(images.image(1), NAME)
    await bench.observer.until(lambda: NAME in bench.observer.tags)
    away = bench.root.with_name("away")

    bench.root.rename(away)
    await bench.observer.until(lambda: not bench.store.availability().is_connected)
    assert not bench.store.availability().is_readable
    assert "oci image layout" in bench.store.availability().reason.lower()

    away.rename(bench.root)
    await bench.observer.until(lambda: bench.store.availability().is_connected)
    assert await read_all(bench.store, root_of(images.image(1))) == content_of(images.image(1).root)


async def test_a_replaced_layout_is_reloaded(bench: LayoutBench, tmp_path: Path) -> None:
    before = await put(bench.writer, b"in the first")
    await bench.observer.until(lambda: before in bench.observer.blobs)
    other = LayoutBench(tmp_path / "other", 1)
    await other.writer.create()
    await other.put_image(images.image(1), NAME)

    bench.root.rename(tmp_path / "away")
    other.root.rename(bench.root)
    await bench.observer.until(lambda: NAME in bench.observer.tags and before not in bench.observer.blobs)

    # The new layout is watched too: no full rescan is due.
    after = await put(bench.writer, b"in the second")
    await bench.observer.until(lambda: after in bench.observer.blobs)


async def test_writes_by_another_process_are_seen_before_and_after_the_commit(bench: LayoutBench) -> None:
    program = """
import sys, time, trio
from pathlib import Path
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.layout.writer import LayoutWriter
async def main():
    digest = Digest.of(b"x" * 1000)
    ingest = await LayoutWriter(Path(sys.argv[1]), time.time).open_ingest(f"layer-{digest}", digest, 1000)
    await ingest.write(b"x" * 600)
    print("half", flush=True)
    sys.stdin.readline()
    await ingest.write(b"x" * 400)
    await ingest.commit()
trio.run(main)
"""
    digest = Digest.of(b"x" * 1000)
    path = os.pathsep.join([str(Path(__file__).parents[3]), os.environ.get("PYTHONPATH", "")])
    async with trio.open_nursery() as nursery:
        process: trio.Process = await nursery.start(
            partial(
                trio.run_process,
                [sys.executable, "-c", program, str(bench.root)],
                stdin=subprocess.PIPE,
                env=os.environ | {"PYTHONPATH": path},
            )
        )
        await bench.observer.until(lambda: bench.observer.partials.get(digest) == PartialStatus(600, 1000))
        assert process.stdin is not None
        await process.stdin.send_all(b"\n")
        await bench.observer.until(lambda: digest in bench.observer.blobs)

    assert await read_all(bench.store, digest) == b"x" * 1000


@SKOPEO
@pytest.mark.parametrize("make", [images.image, images.index], ids=["image", "index"])
async def test_skopeo_reads_what_we_wrote(bench: LayoutBench, tmp_path: Path, make: object) -> None:
    assert callable(make)
    artifact: images.Artifact = make(1)
    await bench.put_image(images.image(9), TagName("docker.io", "library/other", "latest"))
    await bench.put_image(artifact, NAME)

    raw = await skopeo("inspect", "--raw", f"oci:{bench.root}:{NAME}")
    await skopeo("copy", "--all", f"oci:{bench.root}:{NAME}", f"dir:{tmp_path / 'out'}")

    assert Digest.of(raw.encode()) == root_of(artifact)
    copied = {path.name for path in (tmp_path / "out").iterdir()}
    assert {blob.digest.removeprefix("sha256:") for blob in artifact.blobs} <= copied


@SKOPEO
async def test_what_skopeo_writes_is_shared(bench: LayoutBench, tmp_path: Path) -> None:
    source = LayoutBench(tmp_path / "source", 1)
    await source.writer.create()
    # skopeo would compress uncompressed layers.
    artifact = images.image(1, [0, MIB], compressed=True)
    await source.put_image(artifact, NAME)
    await bench.put_image(images.image(2), TagName("docker.io", "library/other", "latest"))

    await skopeo(
        "copy", "--preserve-digests", f"oci:{source.root}:{NAME}", f"oci:{bench.root}:quay.io/a/b:v2"
    )
    theirs = TagName("quay.io", "a/b", "v2")
    await bench.observer.until(lambda: theirs in bench.observer.tags)

    assert TagName("docker.io", "library/other", "latest") in bench.store.tags()
    for blob in (*artifact.blobs, artifact.root):
        assert await read_all(bench.store, Digest.parse(blob.digest)) == content_of(blob)
    assert not (await bench.writer.gc(grace=0)).blobs
    # The writer can add to a layout that skopeo wrote.
    await bench.put_image(images.image(3), NAME)
    names = {e["annotations"]["org.opencontainers.image.ref.name"] for e in entries(bench.root)}
    assert names == {"docker.io/library/other:latest", "quay.io/a/b:v2", str(NAME)}


def entries(root: Path) -> list[dict[str, dict[str, str]]]:
    found: list[dict[str, dict[str, str]]] = json.loads((root / "index.json").read_bytes())["manifests"]
    return found


def test_a_tag_written_concurrently_by_another_program_is_not_lost(tmp_path: Path) -> None:
    layout = LayoutDirectory(tmp_path / "layout")
    layout.create()
    target = Descriptor(Digest.of(b"x"), 1, "application/vnd.oci.image.manifest.v1+json")
    theirs = TagName("registry.test", "theirs", "v1")
    faster = iter([True, True])

    def change(index: ImageIndex) -> ImageIndex:
        # skopeo takes no lock, so it may write between our read and our rename.
        if next(faster, False):
            in_place = layout.read_index().with_tag(theirs, target, 1.0)
            (layout.path / INDEX_NAME).write_bytes(in_place.encode() + b"\n")
        return index.with_tag(NAME, target, 2.0)

    layout.change_index(change)

    assert {entry.tag for entry in layout.read_index().entries} == {NAME, theirs}


def test_a_continuous_external_writer_does_not_starve_tagging(tmp_path: Path) -> None:
    layout = LayoutDirectory(tmp_path / "layout")
    layout.create()
    target = Descriptor(Digest.of(b"x"), 1, "application/vnd.oci.image.manifest.v1+json")

    def change(index: ImageIndex) -> ImageIndex:
        (layout.path / INDEX_NAME).write_bytes(layout.read_index().encode() + b"\n")
        return index.with_tag(NAME, target, 2.0)

    layout.change_index(change)

    assert [entry.tag for entry in layout.read_index().entries] == [NAME]
