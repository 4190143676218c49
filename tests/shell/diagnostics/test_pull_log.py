"""Failed and bypassed pulls, as seen from the mirror's requests and the store's events."""

import pytest
import trio

from spegel_gossip.diagnostics import pull_log
from spegel_gossip.diagnostics.pull_log import PullLog
from spegel_gossip.interfaces.content import (
    AvailabilityChanged,
    BlobAdded,
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.request import parse_request_untrusted

LAYER = Digest.of(b"layer")


def name(tag):
    return Reference.parse(f"r.lab/app:{tag}")


def manifest(tag):
    return Digest.of(tag.encode())


class Runtime:
    def __init__(self):
        self.surveys, self.is_complete_elsewhere = 0, False
        self.log = PullLog(
            blobs=(), is_pulled=self.is_pulled, has_complete_copy=self.survey, wall_clock=trio.current_time
        )

    async def is_pulled(self, image):
        return not image.is_imported

    async def survey(self, _digest):
        self.surveys += 1
        return self.is_complete_elsewhere

    def request(self, method, path, registry="r.lab"):
        self.log.on_request(parse_request_untrusted(f"/v2/app/{path}", registry, default_registry=""), method)

    def begin(self, tag):
        self.request("HEAD", f"manifests/{tag}")
        self.request("GET", f"manifests/{manifest(tag)}")

    async def download(self, tag):
        self.begin(tag)
        await self.log.on_content(BlobAdded(manifest(tag), 1))
        self.request("GET", f"blobs/{LAYER}")

    async def store(self, tag, *, age=0, **flags):
        await self.log.on_content(BlobAdded(manifest(tag), 1))
        await self.log.on_content(ImageChanged(name(tag), manifest(tag), trio.current_time() - age, **flags))

    async def stalled_after(self, seconds):
        await trio.sleep(seconds)
        return [one.name.tag for one in self.log.stalled()]


@pytest.fixture
async def runtime(nursery):
    runtime = Runtime()
    nursery.start_soon(runtime.log.run)
    await trio.sleep(pull_log.SETTLING_TIME)
    return runtime


async def test_a_bypass_after_a_good_pull_lasts_until_its_registry_uses_the_mirror(autojump_clock, runtime):
    runtime.begin("v1")
    await runtime.store("v1")
    assert runtime.log.bypasses() == []

    await runtime.store("v2")
    runtime.request("HEAD", "manifests/v1", "other.lab")
    assert [one.name for one in runtime.log.bypasses()] == [name("v2")]

    runtime.begin("v3")
    assert runtime.log.bypasses() == []


async def test_imports_old_images_new_tags_and_shared_content_are_not_bypasses(autojump_clock, runtime):
    runtime.request("HEAD", "manifests/shared")
    await runtime.store("shared")
    await runtime.store("imported", is_imported=True)
    await runtime.store("old", age=60)
    await runtime.log.on_content(ImageChanged(name("alias"), manifest("old"), trio.current_time()))

    assert runtime.log.bypasses() == []


async def test_a_pull_without_a_result_is_reported_for_a_while(autojump_clock, runtime):
    runtime.request("HEAD", "manifests/unresolved")
    runtime.begin("throttled")

    assert await runtime.stalled_after(1) == []
    assert await runtime.stalled_after(pull_log.RESPONSE_TIMEOUT) == ["unresolved", "throttled"]
    assert await runtime.stalled_after(pull_log.FAILURE_TTL) == []


async def test_a_repeated_pull_and_a_removal_are_not_failures(autojump_clock, runtime):
    await runtime.store("v1")
    runtime.request("HEAD", "manifests/v1")
    assert await runtime.stalled_after(60) == []

    await runtime.log.on_content(ImageRemoved(name("v1")))
    assert await runtime.stalled_after(60) == []


async def test_a_slow_download_and_a_long_unpack_are_not_stalls(autojump_clock, runtime):
    await runtime.download("v1")
    for offset in range(5):
        assert await runtime.stalled_after(20) == []
        await runtime.log.on_content(PartialChanged(LAYER, PartialStatus(offset, 9)))
    assert await runtime.stalled_after(40) == ["v1"]

    await runtime.log.on_content(BlobAdded(LAYER, 9))
    assert await runtime.stalled_after(300) == []


@pytest.mark.parametrize("is_complete_elsewhere", [False, True])
async def test_a_long_download_samples_the_directory_a_few_times(
    autojump_clock, runtime, is_complete_elsewhere
):
    runtime.is_complete_elsewhere = is_complete_elsewhere
    await runtime.download("v1")
    await trio.sleep(600)

    assert runtime.log.was_registry_bound([LAYER]) is not is_complete_elsewhere
    assert 1 <= runtime.surveys <= pull_log.MAX_SAMPLES


async def test_a_pull_that_began_before_a_slow_first_listing_is_not_a_bypass(autojump_clock, runtime):
    await runtime.log.on_content(BlobAdded(manifest("v1"), 1))
    await runtime.log.on_content(AvailabilityChanged(None))
    await trio.sleep(30)

    await runtime.log.on_content(ImageChanged(name("v1"), manifest("v1"), trio.current_time()))

    assert runtime.log.bypasses() == []
