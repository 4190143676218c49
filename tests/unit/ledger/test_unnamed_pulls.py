"""Pulls whose tags containerd resolves without the mirror, so that they begin with a download."""

import pytest
import trio

from fakes.runtime import APP, Runtime, digest_of
from lab import images
from spegel_gossip.interfaces.content import ForeignImageStored
from spegel_gossip.ledger.pulls import STALL_TIMEOUT
from spegel_gossip.oci.reference import Reference

IMAGES = [images.image(seed, [seed * 20_000] * 2) for seed in (1, 2)]
INDEXES = [images.index_of({"amd64": image}) for image in IMAGES]
V1 = Reference.parse(f"{APP}:v1")


def unfinished(runtime):
    return [str(pull.name) for pull in runtime.ledger.unfinished(trio.current_time())]


def finished(runtime, image):
    pull = runtime.ledger.finished(digest_of(image.root))
    return pull.name.tag, pull.sources.total(), pull.is_timed


def size_of(image):
    return sum(blob.size for blob in image.blobs)


async def fetch(runtime, *manifests):
    for manifest in manifests:
        runtime.request("GET", f"manifests/{manifest.digest}")
        await runtime.add(manifest)


@pytest.mark.parametrize("is_read_late", [False, True], ids=["events in time", "late events"])
async def test_each_pull_begins_at_its_manifest_and_gets_its_tag_when_stored(is_read_late):
    runtime = Runtime()
    for index, image in zip(INDEXES, IMAGES, strict=True):
        if is_read_late:
            for manifest in (index.root, image.root):
                runtime.request("GET", f"manifests/{manifest.digest}")
        else:
            await fetch(runtime, index.root, image.root)
    for blob in (*IMAGES[0].blobs, *IMAGES[1].blobs):
        runtime.open(blob)
    if is_read_late:
        for index, image in zip(INDEXES, IMAGES, strict=True):
            await runtime.add(index.root)
            await runtime.add(image.root)

    assert unfinished(runtime) == [f"{APP}@{index.root.digest}" for index in INDEXES]
    _, first, second = IMAGES[0].blobs
    assert runtime.ledger.layers_after(digest_of(first)) == {digest_of(second): second.size}

    for tag, index in zip(("v1", "v2"), INDEXES, strict=True):
        for blob in index.blobs:
            await runtime.add(blob)
        await runtime.record(f":{tag}", index)
        await runtime.record(f"@{index.root.digest}", index)
        assert finished(runtime, index) == (tag, size_of(index), True)
    assert unfinished(runtime) == []


@pytest.mark.parametrize("first", [0, 1], ids=["at its config", "at a layer"])
async def test_a_pull_whose_manifest_is_stored_is_timed_only_if_it_is_seen_from_its_config(first):
    runtime, image = Runtime(), IMAGES[0]
    await runtime.add(image.root)
    await runtime.download(*image.blobs[first:])
    await runtime.record(":other", IMAGES[1])
    assert unfinished(runtime) == [APP]

    await runtime.record(":v1", image)

    assert finished(runtime, image) == ("v1", sum(blob.size for blob in image.blobs[first:]), first == 0)


async def test_a_retry_continues_the_stalled_pull_and_is_not_timed(autojump_clock):
    runtime, image = Runtime(), IMAGES[0]
    await fetch(runtime, image.root)
    runtime.request("GET", f"blobs/{image.blobs[0].digest}")
    await trio.sleep(STALL_TIMEOUT + 1)
    assert [pull.root for pull in runtime.ledger.stalled(trio.current_time())] == [digest_of(image.root)]

    await runtime.download(*image.blobs)
    await runtime.record(":v1", image)

    assert (finished(runtime, image), unfinished(runtime)) == (("v1", size_of(image), False), [])


async def test_a_tag_is_matched_by_its_digest_and_otherwise_only_if_the_node_lacks_it():
    runtime, now = Runtime(), trio.current_time()
    older, newer = (digest_of(image.root) for image in IMAGES)
    await fetch(runtime, *(image.root for image in IMAGES))

    assert [runtime.ledger.unnamed(V1, root, now).root for root in (older, None)] == [older, newer]
    assert runtime.ledger.unnamed(Reference.parse("r.lab/other:v1"), None, now) is None
    await runtime.record(":v1", IMAGES[0])
    assert runtime.ledger.unnamed(V1, older, now) is None


async def test_a_pull_into_another_namespace_is_no_failure(autojump_clock):
    runtime = Runtime()
    for manifest in (INDEXES[0].root, IMAGES[0].root):
        runtime.request("GET", f"manifests/{manifest.digest}")
    runtime.request("GET", f"blobs/{IMAGES[0].blobs[0].digest}")
    await trio.sleep(STALL_TIMEOUT + 1)
    assert runtime.ledger.stalled(trio.current_time()) == []

    await runtime.feed.on_content(ForeignImageStored(V1))

    assert unfinished(runtime) == []
