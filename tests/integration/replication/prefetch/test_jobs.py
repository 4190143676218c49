import os

import trio
import trio.testing

from fakes.virtual_time import settle
from integration.replication.prefetch.nodes import Nodes, PrefetchNode
from integration.routing.lookup.nodes import until_true
from lab import images
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.jobs import MAX_JOBS, POLL_TIMEOUT
from spegel_gossip.replication.prefetch.messages import ID_BYTES, PrefetchRequest, PullState, PullStatus

APP = Reference.parse("registry.example.com/team/app:v1")


def new_ask(image: Reference = APP) -> PrefetchRequest:
    return PrefetchRequest(os.urandom(ID_BYTES), str(image))


async def ended(node: PrefetchNode, ask: PrefetchRequest) -> PullStatus:
    await until_true(lambda: node.jobs.poll(ask).has_ended)
    return node.jobs.poll(ask)


async def test_a_repeated_request_starts_no_second_pull(nodes: Nodes) -> None:
    node, ask = await nodes.start("a"), new_ask()

    assert node.jobs.poll(ask).state is PullState.WAITING
    await settle()
    assert node.jobs.poll(ask).state is PullState.PULLING
    node.puller.may_end.set()

    assert (await ended(node, ask)).state is PullState.DONE
    assert node.puller.begun == [str(APP)]


async def test_one_image_is_pulled_after_the_other(nodes: Nodes) -> None:
    node, first, second = await nodes.start("a"), new_ask(), new_ask()
    node.jobs.poll(first)
    node.jobs.poll(second)
    await settle()

    assert node.jobs.poll(second).state is PullState.WAITING
    node.puller.may_end.set()

    assert (await ended(node, second)).state is PullState.DONE
    assert len(node.puller.begun) == 2


async def test_the_reason_for_a_failure_is_reported(nodes: Nodes) -> None:
    node, ask = await nodes.start("a"), new_ask()
    node.puller.failure = PullFailedError(PullProblem.UNAUTHORISED, "401 Unauthorized")
    node.puller.may_end.set()
    node.jobs.poll(ask)

    status = await ended(node, ask)

    assert (status.state, status.problem) == (PullState.FAILED, PullProblem.UNAUTHORISED)
    assert status.detail == "401 Unauthorized"
    node.puller.failure = None
    assert (await ended(node, new_ask())).state is PullState.DONE


async def test_a_filtered_image_is_not_prefetched(nodes: Nodes) -> None:
    node = await nodes.start("a")

    status = node.jobs.poll(new_ask(Reference.parse("private.example.com/app:v1")))

    assert (status.state, status.problem) == (PullState.FAILED, PullProblem.FILTERED)
    assert node.puller.begun == []


async def test_progress_counts_only_blobs_that_were_missing(nodes: Nodes) -> None:
    node, ask = await nodes.start("a"), new_ask(Reference.parse("r.lab/app:v1"))
    image = images.image(1, [20_000] * 3)
    config, held, first, second = image.blobs
    await node.runtime.add(held)
    node.jobs.poll(ask)
    await settle()
    assert node.jobs.poll(ask).total == 0

    await node.runtime.begin("v1", image)
    await node.runtime.download(config, first, peer="b")

    status = node.jobs.poll(ask)
    assert (status.upstream, status.peers) == (image.root.size, config.size + first.size)
    assert (status.here, status.total) == (status.upstream + status.peers, status.here + second.size)


async def test_a_prefetch_that_bypasses_the_mirror_has_a_size_but_no_sources(nodes: Nodes) -> None:
    node, ask = await nodes.start("a"), new_ask()
    node.jobs.poll(ask)
    await settle()
    await node.jobs.on_content(BlobAdded(Digest.of(b"layer"), 400))
    node.puller.may_end.set()

    status = await ended(node, ask)

    assert (status.total, status.upstream, status.peers) == (400, 0, 0)


async def test_an_unpolled_pull_is_cancelled(nodes: Nodes, autojump_clock: trio.testing.MockClock) -> None:
    node, pulling, waiting = await nodes.start("a"), new_ask(), new_ask()
    node.jobs.poll(pulling)
    node.jobs.poll(waiting)

    await trio.sleep(POLL_TIMEOUT + 3)

    assert node.puller.cancelled == 1
    assert len(node.puller.begun) == 1
    for ask in (pulling, waiting):
        assert node.jobs.poll(ask).problem is PullProblem.STOPPED


async def test_the_queue_is_bounded_and_finished_jobs_are_evicted(
    nodes: Nodes, autojump_clock: trio.testing.MockClock
) -> None:
    node = await nodes.start("a")
    node.puller.may_end.set()
    asks = [new_ask() for _ in range(MAX_JOBS)]
    assert all(node.jobs.poll(ask).state is PullState.WAITING for ask in asks)
    assert node.jobs.poll(new_ask()).problem is PullProblem.BUSY

    await trio.sleep(1)
    assert node.jobs.poll(new_ask()).state is PullState.WAITING
    assert node.jobs.poll(asks[1]).state is PullState.DONE
    assert node.jobs.poll(asks[0]).state is PullState.WAITING
