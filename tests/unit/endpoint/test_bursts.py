"""When the mirror holds back its response for a name, and what ends the wait."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from spegel_gossip.endpoint.bursts import MAX_HOLD, QUEUE_PER_SLOT, RESOLVE_TIMEOUT, Bursts
from spegel_gossip.interfaces.content import (
    ImageChanged,
    ImageRemoved,
    PartialChanged,
    PartialInterrupted,
    PartialRemoved,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

SLOTS = 3
LIMIT = QUEUE_PER_SLOT * SLOTS


def name(number):
    return Reference("registry.test", f"app{number}", "v1", None)


def blob(number):
    return Digest.of(bytes([number]))


class Burst:
    def __init__(self, nursery):
        self.slots, self.begun, self._nursery = SLOTS, [], nursery
        self.bursts = Bursts(lambda: self.slots)

    async def arrive(self, numbers):
        async def pull(number):
            await self.bursts.wait_turn(name(number))
            self.begun.append(number)

        for number in numbers:
            self._nursery.start_soon(pull, number)
            await trio.sleep(0.001)

    async def queue(self, numbers):
        for number in numbers:
            await self.bursts.on_content(PartialChanged(blob(number), PartialStatus(0, 100)))
            self.bursts.download_requested(name(number))


@asynccontextmanager
async def a_burst():
    async with trio.open_nursery() as nursery:
        yield Burst(nursery)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def a_full_queue():
    async with a_burst() as burst:
        await burst.arrive(range(30))
        await burst.queue(range(LIMIT))
        await trio.sleep(2 * RESOLVE_TIMEOUT)
        assert burst.begun == [*range(LIMIT)]
        yield burst


@pytest.mark.parametrize("event", [PartialRemoved, PartialInterrupted])
async def test_each_download_that_ends_lets_the_next_pull_in(event, autojump_clock):
    async with a_full_queue() as burst:
        for number in 0, 1:
            await burst.bursts.on_content(event(blob(number)))
        await trio.sleep(0.01)
        assert burst.begun == [*range(LIMIT + 2)]


async def test_a_queue_that_stands_still_holds_no_request_until_containerd_gives_up(autojump_clock):
    async with a_full_queue() as burst:
        await trio.sleep(MAX_HOLD - RESOLVE_TIMEOUT)
        assert burst.begun == [*range(30)]


async def test_pulls_that_fail_at_the_registry_delay_the_others_only_once(autojump_clock):
    async with a_burst() as burst:
        await burst.arrive(range(200))
        await trio.sleep(RESOLVE_TIMEOUT + 0.01)
        assert len(burst.begun) == 200


async def test_a_mirror_that_steps_aside_lets_every_pull_in(autojump_clock):
    async with a_full_queue() as burst:
        burst.slots = 0
        await trio.sleep(RESOLVE_TIMEOUT)
        assert len(burst.begun) == 30


async def test_a_new_tag_beside_a_stored_image_is_not_held_because_it_may_need_no_download(autojump_clock):
    async with a_full_queue() as burst:
        await burst.bursts.on_content(ImageChanged(replace(name(40), tag="v0"), blob(40), 0.0))
        await burst.arrive([40])
        assert burst.begun[-1] == 40


async def test_a_retry_is_not_held_because_it_may_have_to_prove_an_outage(autojump_clock):
    async with a_burst() as burst:
        await burst.arrive(range(30))
        await trio.sleep(MAX_HOLD)
        burst.begun.clear()
        await burst.arrive(range(30))
        assert burst.begun == [*range(30)]


async def test_an_image_that_was_deleted_is_held_like_a_new_one(autojump_clock):
    async with a_full_queue() as burst:
        await burst.bursts.on_content(ImageChanged(name(0), blob(0), 0.0))
        await burst.bursts.on_content(ImageRemoved(name(0)))
        await burst.arrive([0])
        assert burst.begun == [*range(LIMIT)]


async def test_a_few_pulls_are_not_held_behind_an_image_with_many_layers(autojump_clock):
    async with a_burst() as burst:
        await burst.arrive([0])
        await burst.queue(range(100, 150))
        await burst.arrive(range(1, 5))
        assert burst.begun == [*range(5)]


async def test_downloads_from_before_the_burst_do_not_count_because_they_may_be_abandoned(autojump_clock):
    async with a_burst() as burst:
        await burst.arrive([0])
        await burst.queue(range(100, 150))
        await trio.sleep(MAX_HOLD)
        await burst.arrive(range(1, 31))
        await trio.sleep(RESOLVE_TIMEOUT + 0.01)
        assert len(burst.begun) == 31
