"""What a node reports about its images and pulls."""

import pytest
import trio

from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.diagnostics.cluster.inventory import CONCURRENT_READS, ImageInventory
from spegel_gossip.diagnostics.cluster.progress import RETENTION, STALL_TIMEOUT, PullTracker
from spegel_gossip.diagnostics.cluster.reports import REGISTRY, Link, PullProgress
from spegel_gossip.interfaces.content import (
    BlobAdded,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest

APP = "registry.example/app"
IMAGE = images.image(1, [100_000, 100_000])


def store_of(*artifacts, store=None):
    store = store or MemoryStore()
    for artifact in artifacts:
        for blob in (*artifact.manifests, *artifact.blobs):
            store.add_blob(b"".join(blob.chunks()))
    return store


def named(suffix, artifact=IMAGE):
    return ImageChanged(Reference.parse(APP + suffix), Digest.parse(artifact.root.digest), 0.0)


async def test_the_inventory_follows_layers_and_names():
    index = images.index(2)
    store = store_of(index)
    inventory = ImageInventory(store, ContentFilter())
    await inventory.on_content(named(":v1", index))

    async def platforms():
        return [image.platforms for image in await inventory.images()]

    assert await platforms() == [("linux/amd64", "linux/arm64")]
    store.remove_blob(Digest.parse(index.blobs[-1].digest))
    assert await platforms() == [("linux/amd64",)]
    store_of(index, store=store)
    assert await platforms() == [("linux/amd64", "linux/arm64")]
    await inventory.on_content(ImageRemoved(named(":v1").name))
    assert await platforms() == []


async def test_a_filtered_tag_is_not_reported_under_its_digest_either():
    chart = images.helm_chart(3)
    inventory = ImageInventory(store_of(IMAGE, chart), ContentFilter.make([":secret$"]))
    for event in (named(":secret"), named(f"@{IMAGE.root.digest}"), named(f"@{chart.root.digest}", chart)):
        await inventory.on_content(event)

    assert [(one.digest, one.is_complete) for one in await inventory.images()] == [(chart.root.digest, True)]


async def test_a_spare_of_another_version_of_a_tag_is_reported_too():
    older = images.image(5)
    versions = [named(":latest"), named(":latest", older)]
    inventory = ImageInventory(store_of(IMAGE, older), ContentFilter())
    inventory.other_versions = lambda: [(one.name, one.digest) for one in versions]
    await inventory.on_content(versions[0])

    assert [one.digest for one in await inventory.images()] == [IMAGE.root.digest, older.root.digest]


async def test_a_slow_store_is_read_over_several_calls(autojump_clock):
    class SlowStore(MemoryStore):
        async def open(self, digest):
            await trio.sleep(1)
            return await super().open(digest)

    held = [images.image(seed) for seed in range(CONCURRENT_READS + 1)]
    inventory = ImageInventory(store_of(*held, store=SlowStore()), ContentFilter())
    for number, image in enumerate(held):
        await inventory.on_content(named(f":v{number}", image))

    assert await inventory.images() is None
    assert len(await inventory.images()) == len(held)


class Runtime:
    """Makes containerd's requests and store events for the first layer of `IMAGE`."""

    def __init__(self):
        self.source = REGISTRY
        self.layer, self.size = Digest.parse(IMAGE.blobs[1].digest), IMAGE.blobs[1].size
        self.store = MemoryStore()
        self.tracker = PullTracker(self.store, lambda *_: self.source)

    def resolve(self, reference):
        self.tracker.on_request(ManifestRequest("registry.example", "app", reference), is_head=True)

    def fetch(self):
        root = self.store.add_blob(IMAGE.root.head)
        self.tracker.on_request(ManifestRequest("registry.example", "app", root), is_head=False)
        self.tracker.on_request(BlobRequest("registry.example", "app", self.layer), is_head=False)

    async def advance(self, offset):
        await trio.sleep(1)
        await self.tracker.on_content(PartialChanged(self.layer, PartialStatus(offset, self.size)))


@pytest.mark.parametrize(
    ("reference", "suffix"),
    [(TagName.parse(f"{APP}:v1"), ":v1"), (Digest.parse(IMAGE.root.digest), f"@{IMAGE.root.digest}")],
)
async def test_a_pull_has_a_name_and_a_rate_per_source(autojump_clock, reference, suffix):
    runtime = Runtime()
    runtime.resolve(TagName.parse(f"{APP}:earlier"))
    await trio.sleep(5)
    runtime.resolve(reference)
    assert await runtime.tracker.pulls() == ()

    runtime.fetch()
    await runtime.advance(1000)
    runtime.source = "b"
    await runtime.advance(6000)

    links = Link(REGISTRY, 1000, 1000, False), Link("b", 5000, 5000, True)
    total = sum(blob.size for blob in IMAGE.blobs)
    assert await runtime.tracker.pulls() == (PullProgress(APP + suffix, "pulling", total, links),)

    # containerd skips the layers that it has already unpacked.
    await runtime.tracker.on_content(BlobAdded(runtime.layer, runtime.size))
    await runtime.tracker.on_content(named(suffix))
    assert [(pull.state, pull.total) for pull in await runtime.tracker.pulls()] == [("done", runtime.size)]


async def test_a_download_that_never_reaches_the_store_is_not_reported():
    runtime = Runtime()
    runtime.fetch()

    assert await runtime.tracker.pulls() == ()


async def test_an_abandoned_pull_stalls_and_is_forgotten(autojump_clock):
    runtime = Runtime()
    runtime.fetch()
    await runtime.advance(1000)

    await trio.sleep(STALL_TIMEOUT + 1)
    assert [(pull.state, pull.links[0].rate) for pull in await runtime.tracker.pulls()] == [("stalled", 0)]
    await trio.sleep(RETENTION)
    assert await runtime.tracker.pulls() == ()
