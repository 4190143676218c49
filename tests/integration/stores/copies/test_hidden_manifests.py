"""The store serves a copy's manifests from their wrappers, and reports when containerd stores them itself."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from integration.stores.conformance import content_of, read_all, root_of
from integration.stores.containerd_table import NAME, TAG, Table
from integration.stores.fake_containerd import FakeContainerd
from lab import images
from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, ContentNotFoundError, TagRemoved
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.copies.hidden import hide
from spegel_gossip.stores.containerd.copies.records import SPARE_LABEL, decode_spare, encode_spare
from spegel_gossip.stores.containerd.store import ContainerdStore

RECORD = "spare.invalid/app/warm-1"
IMAGE = images.index(1)
ROOT = root_of(IMAGE)
MANIFESTS = {
    Descriptor(Digest.parse(one.digest), one.size, one.media_type): content_of(one) for one in IMAGE.manifests
}
HIDDEN, WRAPPERS = hide(MANIFESTS)
LABEL = encode_spare(
    Reference.parse(NAME), Descriptor(ROOT, IMAGE.root.size, IMAGE.root.media_type), 7.0, HIDDEN
)


@pytest.fixture
async def table(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Table]:
    containerd = FakeContainerd(tmp_path)
    yield Table(containerd, ContainerdStore(containerd.config()), nursery)
    nursery.cancel_scope.cancel()
    containerd.stop()


def put_copy(table: Table, name: str = RECORD) -> None:
    for content in (*WRAPPERS.values(), *map(content_of, IMAGE.blobs)):
        table.containerd.add_blob(content)
    table.containerd.add_image(name, str(Digest.of(b"placeholder")))
    table.containerd.images[name].labels[SPARE_LABEL] = LABEL


def collect(table: Table, digest: Digest) -> None:
    del table.containerd.listed[str(digest)]
    (table.containerd.content / "blobs" / "sha256" / digest.hex).unlink()


async def delete(table: Table, name: str) -> None:
    del table.containerd.images[name]
    await table.store.refresh_image(name)


def root_events(table: Table) -> list[object]:
    events = (one for one in table.observer.events if isinstance(one, BlobAdded | BlobRemoved))
    return [one for one in events if one.digest == ROOT]


async def test_a_hidden_manifest_is_listed_and_served_and_makes_its_image_complete(table: Table) -> None:
    put_copy(table)

    await table.follow()

    assert table.store.tags()[TAG].target.digest == ROOT
    assert table.store.hidden() == {one.digest for one in MANIFESTS}
    for manifest, content in MANIFESTS.items():
        assert await read_all(table.store, manifest.digest) == content


async def test_a_new_listing_is_not_mistaken_for_containerds_download(table: Table) -> None:
    put_copy(table)
    await table.follow()

    table.put(images.image(2), "registry.test/other:v1")
    table.containerd.end_subscription()
    await table.observer.until(lambda: len(table.observer.tags) == 2)

    assert root_events(table) == [BlobAdded(ROOT, IMAGE.root.size, is_hidden=True)]


async def test_a_pull_is_reported_and_never_withdraws_the_image(table: Table) -> None:
    put_copy(table)
    await table.follow()

    table.put(IMAGE, NAME)
    await table.observer.until(lambda: BlobAdded(ROOT, IMAGE.root.size) in table.observer.events)
    await table.store.refresh_image(NAME)
    await delete(table, RECORD)
    collect(table, HIDDEN[0].wrapper)
    await table.observer.until(lambda: HIDDEN[0].wrapper not in table.observer.blobs)

    assert not table.store.hidden()
    assert not [one for one in table.observer.events if isinstance(one, TagRemoved)]
    assert await read_all(table.store, ROOT) == content_of(IMAGE.root)


async def test_a_manifest_that_containerd_collects_stays_until_its_last_record_goes(table: Table) -> None:
    table.put(IMAGE, NAME)
    await table.follow()
    for name in (RECORD, f"{RECORD}2"):
        put_copy(table, name)
        await table.store.refresh_image(name)

    await delete(table, NAME)
    collect(table, ROOT)
    assert await read_all(table.store, ROOT) == content_of(IMAGE.root)
    collect(table, layer := Digest.parse(IMAGE.blobs[-1].digest))
    await table.observer.until(lambda: layer not in table.observer.blobs)
    await delete(table, RECORD)
    assert table.store.hidden() == {ROOT}
    assert root_events(table) == [BlobAdded(ROOT, IMAGE.root.size)]

    await delete(table, f"{RECORD}2")
    await table.observer.until(lambda: ROOT not in table.observer.blobs)
    with pytest.raises(ContentNotFoundError):
        await table.store.open(ROOT)


async def test_a_lost_wrapper_withdraws_the_manifest_and_the_tag(table: Table) -> None:
    put_copy(table)
    await table.follow()
    await table.observer.until(lambda: TAG in table.observer.tags)

    collect(table, next(one.wrapper for one in HIDDEN if one.digest == ROOT))

    await table.observer.until(lambda: ROOT not in table.observer.blobs and not table.observer.tags)


@pytest.mark.parametrize(
    ("appended", "count"),
    [
        ([], 0),
        ([[[str(ROOT), 1, str(ROOT), "a later field"]], "a later field"], 1),
        ([7], None),
        ([[[str(ROOT), 1, "no digest"]]], None),
    ],
)
def test_the_label_of_an_earlier_or_later_release_opens(appended: list[object], count: int | None) -> None:
    record = decode_spare(RECORD, json.dumps([*json.loads(LABEL)[:5], *appended]))

    assert (record and len(record.hidden)) == count
