import os
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from integration.stores.conformance import Observer
from integration.stores.fake_containerd import FakeContainerd
from spegel_gossip.interfaces.content import (
    BlobAdded,
    ContentNotFoundError,
    PartialChanged,
    PartialRemoved,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores import disk_watch
from spegel_gossip.stores.containerd import watcher
from spegel_gossip.stores.containerd.store import ContainerdStore

DATA = b"the bytes of a layer"
DIGEST = Digest.of(DATA)


class Shelf:
    """A store whose containerd never responds. Tracking ingests needs only the disk."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.containerd = FakeContainerd(directory)
        self.store = ContainerdStore(self.containerd.config())
        self.observer = Observer()
        self._nursery = nursery

    async def follow(self, reason: str = "start containerd") -> None:
        self._nursery.start_soon(self.store.run, self.observer.emit)
        await self.observer.until(lambda: reason in self.store.availability().reason)

    def ingest(self, name: str, ref: str, *, total: int | None = None, data: bytes | None = None) -> Path:
        directory = self.containerd.content / "ingest" / name
        directory.mkdir()
        (directory / "ref").write_text(ref)
        if total is not None:
            (directory / "total").write_text(f"{total}")
        if data is not None:
            (directory / "data").write_bytes(data)
        return directory

    async def until_status(self, status: PartialStatus | None) -> None:
        await self.observer.until(lambda: self.observer.partials.get(DIGEST) == status)

    def commit(self, directory: Path) -> None:
        (directory / "data").rename(self.containerd.content / "blobs" / "sha256" / DIGEST.hex)
        self.remove(directory)

    def remove(self, directory: Path) -> None:
        for file in directory.iterdir():
            file.unlink()
        directory.rmdir()


@pytest.fixture
async def shelf(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Shelf]:
    shelf = Shelf(tmp_path, nursery)
    yield shelf
    nursery.cancel_scope.cancel()
    shelf.containerd.stop()


async def test_an_existing_ingest_is_found_without_containerd(shelf: Shelf) -> None:
    shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA[:5])

    await shelf.follow()

    await shelf.until_status(PartialStatus(5, 20))


@pytest.mark.parametrize("prefix", ["layer-", "manifest-", "config-", "index-", ""])
async def test_the_digest_is_taken_from_the_end_of_the_ref(shelf: Shelf, prefix: str) -> None:
    await shelf.follow()
    shelf.ingest("one", f"k8s.io/12/{prefix}{DIGEST}", total=20, data=DATA[:5])

    await shelf.until_status(PartialStatus(5, 20))


@pytest.mark.parametrize(
    "ref",
    [f"other/1/layer-{DIGEST}", f"layer-{DIGEST}", "k8s.io/1/upload-42", f"k8s.io/1/layer-{DIGEST}-more", ""],
)
async def test_unrelated_ingests_are_ignored(shelf: Shelf, ref: str) -> None:
    shelf.ingest("odd", ref, total=20, data=DATA[:5])
    other = Digest.of(b"other")
    shelf.ingest("one", f"k8s.io/1/layer-{other}", total=7, data=b"")

    await shelf.follow()
    await shelf.observer.until(lambda: other in shelf.observer.partials)

    assert list(shelf.store.partials()) == [other]


async def test_a_total_that_is_written_late_is_found(shelf: Shelf) -> None:
    await shelf.follow()
    directory = shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", data=DATA[:5])
    await shelf.until_status(PartialStatus(5, 0))

    (directory / "total").write_text("20")

    await shelf.until_status(PartialStatus(5, 20))


async def test_the_more_advanced_of_two_ingests_is_used(shelf: Shelf) -> None:
    await shelf.follow()
    ahead = shelf.ingest("ahead", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA[:15])
    shelf.ingest("behind", f"k8s.io/2/upload-{DIGEST}", total=20, data=DATA[:5])
    await shelf.until_status(PartialStatus(15, 20))

    shelf.remove(ahead)

    await shelf.until_status(PartialStatus(5, 20))


async def test_a_restarted_ingest_reports_its_lower_offset(shelf: Shelf) -> None:
    await shelf.follow()
    directory = shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA[:15])
    await shelf.until_status(PartialStatus(15, 20))

    os.truncate(directory / "data", 0)

    await shelf.until_status(PartialStatus(0, 20))


async def test_an_unconfirmed_commit_eventually_stops_being_partial(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "BLOB_RETRIES", 3)
    shelf.containerd.start()
    await shelf.follow("")
    await shelf.observer.until(lambda: shelf.store.availability().is_connected)
    directory = shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA)
    await shelf.until_status(PartialStatus(20, 20))

    shelf.commit(directory)
    partial = await shelf.store.open_partial(DIGEST)

    assert partial.status == PartialStatus(20, 20)
    assert os.pread(partial.fileno(), 99, 0) == DATA
    await partial.aclose()
    await shelf.until_status(None)
    assert DIGEST not in shelf.store.blobs()


@pytest.mark.parametrize("is_committed", [True, False], ids=["committed", "aborted"])
async def test_without_the_disk_a_download_ends_only_after_its_blob_has_been_looked_up(
    shelf, monkeypatch, is_committed
):
    monkeypatch.setattr(watcher, "INGEST_POLL_INTERVAL", 0.02)
    monkeypatch.setattr(watcher, "BLOB_RETRIES", 3)
    shelf.containerd.exported_root = "/not/mounted"
    shelf.store = ContainerdStore(replace(shelf.containerd.config(), root=Path("/not/mounted")))
    shelf.containerd.add_ingest(DIGEST, DATA[:5], total=len(DATA))
    shelf.containerd.start()
    await shelf.follow("")
    await shelf.until_status(PartialStatus(5, len(DATA)))

    if is_committed:
        shelf.containerd.add_blob(DATA)
    shelf.containerd.remove_ingest(DIGEST)

    await shelf.until_status(None)
    ends = [type(event) for event in shelf.observer.events if isinstance(event, BlobAdded | PartialRemoved)]
    assert ends == ([BlobAdded, PartialRemoved] if is_committed else [PartialRemoved])


async def test_an_ingest_can_be_opened_before_its_event(shelf: Shelf) -> None:
    await shelf.follow()
    directory = shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA[:5])

    partial = await shelf.store.open_partial(DIGEST)

    assert partial.status == PartialStatus(5, 20)
    shelf.remove(directory)
    assert os.pread(partial.fileno(), 99, 0) == DATA[:5]
    await partial.aclose()


async def test_the_store_polls_when_inotify_is_exhausted(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(disk_watch, "Inotify", refuse)
    monkeypatch.setattr(disk_watch, "RESCAN_INTERVAL", 0.02)
    await shelf.follow()
    directory = shelf.ingest("one", f"k8s.io/1/layer-{DIGEST}", total=20, data=DATA[:5])
    await shelf.until_status(PartialStatus(5, 20))

    shelf.remove(directory)

    await shelf.until_status(None)
    news = [event for event in shelf.observer.events if isinstance(event, PartialChanged | PartialRemoved)]
    assert news == [PartialChanged(DIGEST, PartialStatus(5, 20)), PartialRemoved(DIGEST)]


async def test_the_ingest_that_creates_the_content_directory_is_seen(shelf: Shelf) -> None:
    # containerd 2 creates its content directory with the first ingest.
    shutil.rmtree(shelf.containerd.content)
    await shelf.follow()
    with pytest.raises(ContentNotFoundError):
        await shelf.store.size(DIGEST)

    (shelf.containerd.content / "ingest").mkdir(parents=True)
    directory = shelf.ingest("one", f"k8s.io/1/manifest-{DIGEST}", total=20, data=b"")

    partial = await shelf.store.open_partial(DIGEST)
    assert partial.status.total == 20
    await partial.aclose()
    (directory / "data").write_bytes(DATA[:5])
    await shelf.until_status(PartialStatus(5, 20))
