"""What a node reports about its images and pulls."""

import itertools
import random
from types import SimpleNamespace

import pytest
import trio

from fakes.memory_store import MemoryStore
from fakes.runtime import APP, Runtime
from lab import images
from spegel_gossip.diagnostics.cluster.inventory import CONCURRENT_READS, ImageInventory
from spegel_gossip.diagnostics.cluster.progress import pull_progress, warm_progress
from spegel_gossip.diagnostics.cluster.reports import PullProgress, SourceProgress
from spegel_gossip.diagnostics.cover import CoverGap, Forecast
from spegel_gossip.interfaces.content import (
    BlobRemoved,
    ImageChanged,
    ImageRemoved,
)
from spegel_gossip.ledger.downloads import REGISTRY
from spegel_gossip.ledger.pulls import PULL_TTL, STALL_TIMEOUT
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference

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
    spares = [
        SimpleNamespace(name=one.name, root=one, is_warm=one is versions[1], is_base=False)
        for one in versions
    ]
    inventory = ImageInventory(store_of(IMAGE, older), ContentFilter(), lambda: spares)
    await inventory.on_content(versions[0])

    reported = [(one.digest, one.is_warm) for one in await inventory.images()]
    assert reported == [(IMAGE.root.digest, False), (older.root.digest, True)]


async def test_only_a_copy_is_taken_for_an_image_that_was_not_pulled():
    spare, asked = named(":spare", images.image(5)), []

    async def forecast(held):
        asked.extend((image.name.tag, image.is_copy) for image in held)

    copies = [SimpleNamespace(name=spare.name, root=spare, is_warm=True, is_base=False)]
    inventory = ImageInventory(store_of(IMAGE), ContentFilter(), lambda: copies, forecast=forecast)
    await inventory.on_content(named(":v1"))
    await inventory.images()

    assert asked == [("v1", False), ("spare", True)]


@pytest.mark.parametrize(("gap", "reported"), [("no-login", "sandbox"), ("incomplete", "incomplete")])
async def test_a_sandbox_image_without_a_login_has_a_gap_of_its_own(gap, reported):
    async def forecast(held):
        return [Forecast(CoverGap.of_code(gap))] * len(held)

    pause, other = named(":pause"), images.image(5)
    inventory = ImageInventory(
        store_of(IMAGE, other), ContentFilter(), forecast=forecast, is_sandbox={pause.digest}.__contains__
    )
    for event in (pause, named(":v1", other)):
        await inventory.on_content(event)

    assert [one.gap for one in await inventory.images()] == [reported, gap]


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


def progress(runtime, filters=ContentFilter()):  # noqa: B008
    return pull_progress(runtime.ledger, filters, trio.current_time())


@pytest.mark.parametrize("suffix", [":v1", f"@{IMAGE.root.digest}"])
async def test_a_pull_has_a_name_and_a_rate_per_source(autojump_clock, suffix):
    runtime, layer = Runtime(), IMAGE.blobs[1]
    runtime.request("HEAD", "manifests/earlier")
    await trio.sleep(15)
    await runtime.begin(suffix[1:], IMAGE)
    assert progress(runtime) == ()

    runtime.open(layer)
    await trio.sleep(1)
    await runtime.write(layer, 1000)
    await trio.sleep(4)
    runtime.relay(layer, "b", start=1000)
    await runtime.write(layer, 6000)

    links = (
        SourceProgress(REGISTRY, 1000, 1000, is_active=False),
        SourceProgress("b", 5000, 1000, is_active=True),
    )
    total = sum(blob.size for blob in IMAGE.blobs)
    assert progress(runtime) == (
        PullProgress(APP + suffix, "pulling", total, links, 5000, 5000, 5000, digest=IMAGE.root.digest),
    )
    assert progress(runtime, ContentFilter.make(["app"])) == ()

    # containerd skips the layers that it has already unpacked.
    await runtime.add(layer)
    await runtime.record(suffix, IMAGE)
    assert [(pull.state, pull.total) for pull in progress(runtime)] == [("done", layer.size)]


TAGS = {
    f"v{number}": images.index_of({"amd64": images.image(number, [number * 10_000])}) for number in (5, 6, 7)
}
SIZES = {f"{APP}:{tag}": sum(blob.size for blob in image.blobs) for tag, image in TAGS.items()}


def sizes(runtime):
    return {pull.image: pull.total for pull in progress(runtime) if pull.is_size_known}


@pytest.mark.parametrize("is_present", [False, True], ids=["new tags", "moved tags"])
@pytest.mark.parametrize("order", list(itertools.permutations(TAGS)), ids=" ".join)
async def test_tags_that_are_resolved_at_once_are_reported_by_digest_until_they_are_stored(order, is_present):
    runtime = Runtime()
    for tag in TAGS:
        if is_present:
            await runtime.record(f":{tag}", IMAGE, age=PULL_TTL)
        runtime.request("HEAD", f"manifests/{tag}")
    for tag in order:
        for manifest in reversed(TAGS[tag].manifests):
            runtime.request("GET", f"manifests/{manifest.digest}")
            await runtime.add(manifest)
        await runtime.download(*TAGS[tag].blobs)
    assert sizes(runtime) == {f"{APP}@{TAGS[tag].root.digest}": SIZES[f"{APP}:{tag}"] for tag in TAGS}

    for tag in order:
        await runtime.record(f":{tag}", TAGS[tag])
        assert sizes(runtime)[f"{APP}:{tag}"] == SIZES[f"{APP}:{tag}"]
    assert sizes(runtime) == SIZES


async def test_overlapping_pulls_of_one_repository_each_have_their_own_bytes():
    runtime = Runtime()
    for tag, image in TAGS.items():
        await runtime.begin(tag, image)
        await runtime.download(image.blobs[0])
    for image in TAGS.values():
        runtime.open(image.blobs[1])

    assert sizes(runtime) == SIZES


@pytest.mark.parametrize("is_by_tag", [False, True], ids=["containerd", "spegel-gossip pull"])
async def test_a_tag_that_does_not_exist_is_not_reported_and_hides_no_other(is_by_tag):
    runtime = Runtime()
    for tag in ("typo", "v1"):
        runtime.request("GET" if is_by_tag else "HEAD", f"manifests/{tag}")
    if not is_by_tag:
        runtime.request("GET", f"manifests/{IMAGE.root.digest}")
    await runtime.add(IMAGE.root)
    runtime.open(IMAGE.blobs[1])

    assert sizes(runtime) == {f"{APP}@{IMAGE.root.digest}": sum(blob.size for blob in IMAGE.blobs)}
    assert progress(runtime, ContentFilter.make([":v1$"])) == ()


async def test_a_root_that_is_noticed_after_the_first_layers_request_gives_the_pull_its_digest():
    runtime = Runtime()
    runtime.request("GET", "manifests/v1")
    runtime.open(IMAGE.blobs[1])
    assert progress(runtime) == ()

    await runtime.add(IMAGE.root)

    assert sizes(runtime) == {f"{APP}:v1": sum(blob.size for blob in IMAGE.blobs)}


@pytest.mark.parametrize("pause", [0, STALL_TIMEOUT + 1], ids=["a second pod", "a retry"])
async def test_a_pull_that_finds_its_manifest_stored_keeps_its_digest(autojump_clock, pause):
    runtime = Runtime()
    await runtime.begin("v1", IMAGE)
    await trio.sleep(pause)
    runtime.request("HEAD", "manifests/v1")
    runtime.open(IMAGE.blobs[1])

    assert [(one.image, one.digest, one.state) for one in progress(runtime)] == [
        (f"{APP}:v1", IMAGE.root.digest, "pulling")
    ]


def states(runtime):
    return {pull.image.rpartition(":")[2]: pull.state for pull in progress(runtime)}


async def test_a_pull_is_done_only_when_its_image_is_stored(autojump_clock):
    runtime = Runtime()
    await runtime.begin("v1", IMAGE)
    await runtime.download(IMAGE.blobs[0])
    assert (states(runtime), sizes(runtime)) == ({"v1": "pulling"}, {})

    await runtime.download(*IMAGE.blobs[1:])
    assert states(runtime) == {"v1": "pulling"}
    await trio.sleep(STALL_TIMEOUT + 1)
    assert states(runtime) == {"v1": "idle"}
    await runtime.record(":v1", IMAGE)
    assert states(runtime) == {"v1": "done"}


async def test_each_digest_of_a_tag_is_reported():
    runtime, newer = Runtime(), images.image(2)
    for image in (IMAGE, newer):
        await runtime.pull("latest", image)

    assert [pull.digest for pull in progress(runtime)] == [IMAGE.root.digest, newer.root.digest]


async def test_two_tags_of_one_digest_both_appear_and_their_bytes_count_once():
    runtime, size = Runtime(), sum(blob.size for blob in IMAGE.blobs)
    runtime.request("HEAD", "manifests/v1")
    await runtime.begin("v2", IMAGE)
    await runtime.download(*IMAGE.blobs)
    assert states(runtime) == {IMAGE.root.digest.partition(":")[2]: "pulling"}

    await runtime.record(":v1", IMAGE)
    assert states(runtime) == {"v1": "done"}
    await runtime.record(":v2", IMAGE)
    assert sizes(runtime) == {f"{APP}:v1": size, f"{APP}:v2": size}
    assert runtime.ledger.downloads.totals.total() == size + IMAGE.root.size
    assert runtime.ledger.finished(Digest.parse(IMAGE.root.digest)).name.tag == "v1"


@pytest.mark.parametrize("is_discarded", [False, True])
async def test_a_pull_keeps_its_size_when_another_with_the_same_base_ends(autojump_clock, is_discarded):
    runtime, rng = Runtime(), random.Random(1)
    base = images.layer(rng, 100_000)
    first, second = (images.image_of([base, images.layer(rng, 20_000)], tag, "amd64") for tag in ("v1", "v2"))
    whole = sum(blob.size for blob in second.blobs)
    await runtime.begin("v1", first)
    await runtime.download(first.blobs[0])
    runtime.open(base[0])
    await trio.sleep(1)
    await runtime.begin("v2", second)
    await runtime.download(second.blobs[0])
    await runtime.add(base[0])
    await runtime.download(first.blobs[2])
    assert sizes(runtime)[f"{APP}:v2"] == whole

    await runtime.record(":v1", first)
    if is_discarded:
        runtime.store.remove_blob(Digest.parse(base[0].digest))
        await runtime.feed.on_content(BlobRemoved(Digest.parse(base[0].digest)))
    assert sizes(runtime)[f"{APP}:v2"] == whole
    await runtime.download(second.blobs[2])
    await runtime.record(":v2", second)
    assert (states(runtime)["v2"], sizes(runtime)[f"{APP}:v2"]) == ("done", whole)


async def test_pulls_that_have_just_failed_do_not_hide_the_next_one():
    runtime = Runtime()
    for tag, image in TAGS.items():
        await runtime.begin(tag, image)
        await runtime.download(*image.blobs)
        assert sizes(runtime)[f"{APP}:{tag}"] == SIZES[f"{APP}:{tag}"]
        for digest in (Digest.parse(manifest.digest) for manifest in image.manifests):
            runtime.store.remove_blob(digest)
            await runtime.feed.on_content(BlobRemoved(digest))


async def test_a_stalled_pull_that_resumes_gives_no_bytes_to_a_later_name(autojump_clock):
    runtime = Runtime()
    await runtime.begin("v1", IMAGE)
    await runtime.download(IMAGE.blobs[0])
    await trio.sleep(STALL_TIMEOUT + 1)
    runtime.request("HEAD", "manifests/typo")

    await runtime.download(IMAGE.blobs[1])

    assert [pull.image for pull in progress(runtime) if pull.total] == [f"{APP}:v1"]


async def test_a_pull_into_another_directory_gets_no_roll_out():
    """`spegel-gossip pull` downloads the root by its tag, and may write outside the node's layout."""
    runtime, elsewhere = Runtime(), images.image(9)
    runtime.request("GET", "manifests/elsewhere")
    for blob in elsewhere.blobs:
        runtime.request("GET", f"blobs/{blob.digest}")

    runtime.request("GET", "manifests/v1")
    await runtime.add(IMAGE.root)
    await runtime.download(*IMAGE.blobs[:2])

    assert sizes(runtime) == {f"{APP}:v1": sum(blob.size for blob in IMAGE.blobs)}
    assert list(states(runtime)) == ["v1"]


async def test_a_download_that_never_reaches_the_store_is_not_reported():
    runtime = Runtime()
    runtime.request("GET", f"blobs/{IMAGE.blobs[1].digest}")

    assert progress(runtime) == ()


async def test_an_abandoned_pull_stalls_and_is_forgotten(autojump_clock):
    runtime = Runtime()
    await runtime.begin("v1", IMAGE)
    runtime.open(IMAGE.blobs[1])
    await runtime.write(IMAGE.blobs[1], 1000)

    await trio.sleep(STALL_TIMEOUT + 1)
    assert [(pull.state, pull.links[0].rate) for pull in progress(runtime)] == [("stalled", 0)]
    await trio.sleep(PULL_TTL)
    assert progress(runtime) == ()


async def test_a_pull_that_finds_its_image_warm_reports_who_sent_it(autojump_clock):
    runtime = Runtime()
    await runtime.warm("v1", IMAGE, peer="b")
    assert progress(runtime) == ()

    runtime.request("HEAD", "manifests/v1")
    await trio.sleep(0.25)
    await runtime.record(":v1", IMAGE)

    (pull,) = progress(runtime)
    assert (pull.state, pull.is_warm, pull.duration_ms) == ("done", True, 250)
    assert [(link.source, link.received) for link in pull.links] == [
        ("b", sum(one.size for one in IMAGE.blobs))
    ]


def test_only_recently_pulled_warm_images_belong_to_a_roll_out():
    copies = [
        SimpleNamespace(
            name=name, root=IMAGE.root, is_warm=name != "spare", updated_at=0.0 if name == "old" else PULL_TTL
        )
        for name in ("old", "spare", "new")
    ]

    assert [pull.image for pull in warm_progress(copies, PULL_TTL + 1)] == ["new"]
