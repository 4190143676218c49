import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from integration.stores.conformance import content_of, read_all
from integration.stores.containerd_table import NAME, TAG, Table
from integration.stores.fake_containerd import FakeContainerd
from lab import images
from lab.process import WAIT_TIMEOUT
from spegel_gossip.interfaces.content import (
    ContentNotFoundError,
    ContentStoreUnavailableError,
    ImageChanged,
    TagRemoved,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.containerd.api import events_pb2
from spegel_gossip.stores.containerd.store import ContainerdStore

MANY = 10_000
QUEUE_LIMIT = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())


class LargestTurn(trio.abc.Instrument):
    """Records the largest number of blobs added or removed without yielding to the event loop."""

    def __init__(self, store: ContainerdStore) -> None:
        self.blobs = 0
        self._store = store
        self._before = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._before = len(self._store.blobs())

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.blobs = max(self.blobs, abs(len(self._store.blobs()) - self._before))


@pytest.fixture
async def table(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Table]:
    containerd = FakeContainerd(tmp_path)
    table = Table(containerd, ContainerdStore(containerd.config()), nursery)
    yield table
    nursery.cancel_scope.cancel()
    containerd.stop()


async def test_invalid_images_are_skipped_and_the_others_are_shared(table: Table) -> None:
    table.put(images.image(1), NAME)
    nonsense = table.containerd.add_blob(b"not a manifest")
    table.containerd.add_image("registry.test/nonsense:v1", str(nonsense), 14)
    table.containerd.add_image("registry.test/md5:v1", "md5:d41d8cd98f00b204e9800998ecf8427e")
    table.containerd.add_image("registry.test/absent:v1", str(Digest.of(b"absent")), 6)
    table.containerd.add_image("REGISTRY.test/Upper Case:v1", str(nonsense), 14)
    table.containerd.listed["sha256:short"] = 5

    await table.follow()

    assert list(table.store.tags()) == [TAG]
    for odd in ("nonsense", "md5", "absent"):
        with pytest.raises(ContentNotFoundError):
            await table.store.resolve(TagName("registry.test", odd, "v1"))


async def test_an_image_whose_manifest_was_damaged_is_shared_once_it_was_pulled_again(table: Table) -> None:
    artifact = images.image(1)
    table.put(artifact, NAME)
    root = Digest.parse(artifact.root.digest)
    file = table.containerd.content / "blobs" / "sha256" / root.hex
    file.write_bytes(bytes(artifact.root.size))
    await table.follow()
    assert not table.store.tags()

    del table.containerd.listed[str(root)]
    file.unlink()
    await table.observer.until(lambda: root not in table.observer.blobs)
    table.put(artifact, NAME)
    table.containerd.tell("/images/create", NAME)

    await table.observer.until(lambda: TAG in table.observer.tags)


async def test_a_listed_blob_that_is_missing_on_disk_is_not_shared(table: Table) -> None:
    table.put(images.image(1), NAME)
    ghost = Digest.of(b"ghost")
    table.containerd.listed[str(ghost)] = 5

    await table.follow()

    assert ghost not in table.store.blobs()
    with pytest.raises(ContentNotFoundError):
        await table.store.open(ghost)


@pytest.mark.parametrize(("is_deleted", "levels"), [(True, []), (False, ["warning"])])
async def test_a_truncated_blob_causes_a_warning_but_a_blob_that_was_just_deleted_does_not(
    table: Table, is_deleted: bool, levels: list[str]
) -> None:
    digest = table.containerd.add_blob(b"layer")
    await table.follow()
    file = table.containerd.content / "blobs" / "sha256" / digest.hex
    if is_deleted:
        del table.containerd.listed[str(digest)]
        file.unlink()
    else:
        file.write_bytes(b"lay")

    with capture_logs() as logs, pytest.raises(ContentNotFoundError):
        await table.store.open(digest)

    assert [entry["log_level"] for entry in logs] == levels
    assert digest not in table.store.blobs()


async def test_hits_and_misses_make_no_call_to_containerd(table: Table) -> None:
    held = table.containerd.add_blob(b"held")
    await table.follow()
    before = table.containerd.infos

    assert await read_all(table.store, held) == b"held"
    with pytest.raises(ContentNotFoundError):
        await table.store.open(Digest.of(b"absent"))

    assert table.containerd.infos == before


async def test_an_event_adds_a_blob_without_a_lookup_if_its_file_has_that_size(table: Table) -> None:
    await table.follow()
    # Neither blob is listed, so no lookup can add one.
    short, whole = map(table.containerd.add_file, (b"cut", b"whole"))

    with trio.fail_after(WAIT_TIMEOUT):
        while whole not in table.observer.blobs:  # an event during a listing leads to a lookup
            for digest in (short, whole):
                event = events_pb2.ContentEvent(digest=str(digest), size=5)
                table.containerd.tell_raw("/content/create", event.SerializeToString())
            await trio.sleep(0.01)

    assert dict(table.store.blobs()) == {whole: 5}


async def test_the_lookup_of_an_unlisted_file_is_retried(table: Table) -> None:
    await table.follow()
    digest = table.containerd.add_file(b"renamed, and the database is still syncing")
    await trio.to_thread.run_sync(table.containerd.wait_for_infos, 3)
    assert digest not in table.store.blobs()

    table.containerd.listed[str(digest)] = 42

    await table.observer.until(lambda: digest in table.observer.blobs)


async def test_a_reconciliation_does_not_cancel_retries_for_unlisted_blobs(table: Table) -> None:
    await table.follow()
    digest = table.containerd.add_file(b"renamed, and the database is still syncing")
    await trio.to_thread.run_sync(table.containerd.wait_for_infos, 1)
    compared = table.containerd.lists

    # As in a first pull, each new directory triggers a reconciliation.
    (table.containerd.content / "blobs" / "sha512").mkdir()
    await trio.to_thread.run_sync(table.containerd.wait_for_lists, compared + 1)
    table.containerd.listed[str(digest)] = 42

    await table.observer.until(lambda: digest in table.observer.blobs)


async def test_an_image_event_is_enough_when_its_layers_produce_no_events(table: Table) -> None:
    artifact = images.image(1)
    for blob in (*artifact.blobs, *artifact.manifests):
        table.containerd.add_file(content_of(blob))
    await table.follow()
    assert TAG not in table.store.tags()

    # Another namespace already pulled the image, so no new file appears.
    table.put(artifact, NAME)
    table.containerd.tell("/images/create", NAME)

    await table.observer.until(lambda: TAG in table.observer.tags)
    assert {Digest.parse(one) for one in artifact.digests} == set(table.store.blobs())


async def test_only_images_whose_names_have_a_registry_are_reported(table: Table) -> None:
    by_digest, by_tag = images.image(1), images.image(2)
    table.put(by_digest, f"registry.test:5000/team/pinned@{by_digest.root.digest}")
    # The CRI plugin creates these names for an image pulled by tag.
    table.put(by_tag, NAME)
    table.put(by_tag, f"registry.test/app@{by_tag.root.digest}")
    table.put(by_tag, by_tag.blobs[-1].digest)
    table.put(by_tag, "team/app:v1")

    await table.follow()
    await table.observer.until(lambda: table.observer.availability == table.store.availability())

    found = {str(event.name) for event in table.observer.events if isinstance(event, ImageChanged)}
    pinned = f"registry.test:5000/team/pinned@{by_digest.root.digest}"
    assert found == {pinned, NAME, f"registry.test/app@{by_tag.root.digest}"}
    assert list(table.store.tags()) == [TAG]


async def test_a_tag_resolves_before_its_event(table: Table) -> None:
    await table.follow()
    artifact = images.image(1)
    table.put(artifact, NAME)

    assert str((await table.store.resolve(TAG)).target.digest) == artifact.root.digest

    await table.observer.until(lambda: TAG in table.observer.tags)


@pytest.mark.parametrize("is_moved", [False, True])
async def test_an_outdated_listing_does_not_undo_a_lookup(table: Table, is_moved: bool) -> None:
    if is_moved:
        table.put(images.image(1), NAME)
    table.containerd.sends_images.clear()
    table.containerd.start()
    table.nursery.start_soon(table.store.run, table.observer.emit)
    assert await trio.to_thread.run_sync(table.containerd.listed_images.wait, 15)
    table.put(new := images.image(2), NAME)
    await table.store.resolve(TAG)

    table.containerd.sends_images.set()
    await table.observer.until(lambda: table.store.availability().is_connected)

    assert [str(tag.target.digest) for tag in table.store.tags().values()] == [new.root.digest]


async def test_a_late_event_of_a_known_manifest_does_not_withdraw_its_tag(table: Table) -> None:
    table.put(artifact := images.image(1), NAME)
    await table.follow()

    for number in range(5):  # an event during a listing leads to a lookup
        unlisted = table.containerd.add_file(b"%d" % number)
        for digest, size in ((artifact.root.digest, artifact.root.size), (str(unlisted), 1)):
            event = events_pb2.ContentEvent(digest=digest, size=size)
            table.containerd.tell_raw("/content/create", event.SerializeToString())
        table.containerd.listed[str(unlisted)] = 1
        await table.observer.until(lambda unlisted=unlisted: unlisted in table.observer.blobs)

    assert TAG in table.store.tags()
    assert not any(isinstance(event, TagRemoved) for event in table.observer.events)


async def test_blobs_are_served_before_the_initial_listing_completes(table: Table) -> None:
    image = images.image(1)
    table.put(image, NAME)
    table.containerd.lists_blobs.clear()
    table.containerd.start()
    table.nursery.start_soon(table.store.run, table.observer.emit)
    await table.observer.until(lambda: table.store.availability().is_readable)

    assert (await table.store.resolve(TAG)).target.digest == Digest.parse(image.root.digest)
    layer = image.blobs[0]
    assert await read_all(table.store, Digest.parse(layer.digest)) == content_of(layer)

    table.containerd.lists_blobs.set()
    await table.observer.until(lambda: table.store.availability().is_connected)
    assert list(table.store.tags()) == [TAG]


async def test_a_root_that_is_not_this_containerds_is_not_read(table: Table, tmp_path: Path) -> None:
    # The exported path exists in this mount namespace, but holds other blobs.
    elsewhere = tmp_path / "elsewhere"
    (elsewhere / "blobs" / "sha256").mkdir(parents=True)
    table.containerd.exported_root = str(elsewhere)
    held = table.containerd.add_blob(b"held")

    await table.follow()

    assert await read_all(table.store, held) == b"held"


async def test_a_vanished_content_root_is_unavailable_rather_than_a_miss(table: Table) -> None:
    held = table.containerd.add_blob(b"held")
    await table.follow()

    table.containerd.content.rename(table.containerd.root / "aside")

    with pytest.raises(ContentStoreUnavailableError):
        await table.store.open(held)
    with pytest.raises(ContentStoreUnavailableError):
        await table.store.size(Digest.of(b"absent"))
    assert held in table.store.blobs()


async def test_ten_thousand_blobs_do_not_stall_the_loop(table: Table) -> None:
    directory = table.containerd.content / "blobs" / "sha256"
    source = directory / "source"
    source.write_bytes(b"the same bytes: nobody here verifies them")
    for number in range(MANY):
        digest = Digest.of(number.to_bytes(4, "big"))
        (directory / digest.hex).hardlink_to(source)
        table.containerd.listed[str(digest)] = 41
    for number in range(300):
        table.put(images.image(number), f"registry.test/image-{number}:v1")
    turns = LargestTurn(table.store)
    trio.lowlevel.add_instrument(turns)

    await table.follow()
    await table.observer.until(lambda: len(table.observer.tags) == 300)
    assert len(table.store.blobs()) > MANY

    shutil.rmtree(directory)
    await table.observer.until(lambda: not table.observer.blobs and not table.observer.tags)

    # Without yielding, a listing of this size blocks a slow core for 150 ms.
    assert 0 < turns.blobs <= MANY // 10


async def test_the_store_recovers_from_an_inotify_overflow(table: Table) -> None:
    directory = table.containerd.content / "blobs" / "sha256"
    await table.follow()
    source = table.containerd.add_file(b"source")
    overflows = "spegel_gossip_store_inotify_overflows_total"
    before = REGISTRY.get_sample_value(overflows)
    # Do not yield to the event loop, so that the inotify queue overflows.
    for number in range(QUEUE_LIMIT + 10):
        (directory / f"stray-{number % 100}").hardlink_to(directory / source.hex)
        (directory / f"stray-{number % 100}").unlink()
    last = table.containerd.add_blob(b"the last one")

    await table.observer.until(lambda: last in table.observer.blobs)
    assert REGISTRY.get_sample_value(overflows) == before + 1


async def test_a_first_pull_makes_the_directories_and_is_seen(table: Table) -> None:
    shutil.rmtree(table.containerd.content / "blobs")
    (table.containerd.content / "ingest").rmdir()
    await table.follow()

    (table.containerd.content / "blobs" / "sha256").mkdir(parents=True)
    first = table.containerd.add_blob(b"first")

    await table.observer.until(lambda: first in table.observer.blobs)


async def test_a_content_root_created_by_the_first_pull_is_used(table: Table) -> None:
    shutil.rmtree(table.containerd.content)
    await table.follow()

    (table.containerd.content / "blobs" / "sha256").mkdir(parents=True)
    (table.containerd.content / "ingest").mkdir()
    artifact = images.image(1)
    table.put(artifact, "registry.lab/first:v1")
    table.containerd.tell("/images/create", "registry.lab/first:v1")
    await table.observer.until(lambda: len(table.observer.blobs) == len(artifact.digests))
    table.containerd.stop()

    await table.observer.until(lambda: not table.store.availability().is_connected)
    assert table.store.availability().is_readable


async def test_a_missing_namespace_is_reported_with_a_remedy(table: Table) -> None:
    table.containerd.namespaces = ["moby"]

    await table.follow()

    reason = table.store.availability().reason
    assert "'k8s.io'" in reason
    assert "moby" in reason
    assert "--containerd-namespace" in reason


async def test_a_containerd_that_never_pulled_is_healthy(table: Table) -> None:
    table.containerd.namespaces = []

    await table.follow()

    assert table.store.availability().reason == ""


async def test_an_event_that_cannot_be_parsed_is_skipped(table: Table) -> None:
    await table.follow()
    table.put(images.image(1), NAME)

    table.containerd.tell_raw("/images/create", b"\xff\xff\xff")
    table.containerd.tell_raw("/images/of another kind", b"")
    table.containerd.tell("/images/create", NAME)

    await table.observer.until(lambda: TAG in table.observer.tags)


async def test_changes_between_two_subscriptions_are_found(table: Table) -> None:
    held = table.containerd.add_blob(b"held")
    await table.follow()
    table.put(images.image(1), NAME)
    del table.containerd.listed[str(held)]

    # Neither change produces an event, as can happen between two subscriptions.
    table.containerd.end_subscription()

    await table.observer.until(lambda: TAG in table.observer.tags and held not in table.observer.blobs)
    assert table.store.availability().is_connected
