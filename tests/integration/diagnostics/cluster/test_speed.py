"""The durations of pulls: the histogram, and the cluster's verdict."""

import pytest
import trio
from prometheus_client import REGISTRY

from fakes.runtime import Runtime
from lab import images
from spegel_gossip.diagnostics.cluster.reports import TimedPulls
from spegel_gossip.diagnostics.cluster.speed import PULL_TTL, PullTimes, speed
from spegel_gossip.ledger.pulls import STALL_TIMEOUT

MB = 1_000_000
IMAGE = images.image(1, [100_000, 200_000])
SIZE = sum(blob.size for blob in IMAGE.blobs)


@pytest.fixture
def times():
    return PullTimes()


@pytest.fixture
async def runtime(times):
    runtime = Runtime()
    runtime.ledger.on_pulled.append(times.add)
    return runtime


def observed(source):
    names = "duration_seconds_count", "duration_seconds_sum", "bytes_total"
    labels = {"source": source, "size": "0-10MB"}
    return [REGISTRY.get_sample_value(f"spegel_gossip_pull_{name}", labels) for name in names]


@pytest.mark.parametrize("source", ["registry", "peers", "warm"])
async def test_a_pull_is_timed_until_it_is_unpacked_under_its_main_source(
    autojump_clock, runtime, times, source
):
    before = observed(source)
    if source == "warm":
        await runtime.warm("v1", IMAGE, peer="b")
        await trio.sleep(100)
        runtime.request("HEAD", "manifests/v1")
    else:
        await runtime.begin("v1", IMAGE)
        await runtime.download(*IMAGE.blobs[:2], peer="b")
        await runtime.download(IMAGE.blobs[2], peer="b" if source == "peers" else None)
    await trio.sleep(2)
    await runtime.record(":v1", IMAGE)
    runtime.request("HEAD", "manifests/v1")  # imagePullPolicy: Always
    await runtime.record(":v1", IMAGE)

    assert times.report(trio.current_time()) == (TimedPulls(source, "0-10MB", 1, SIZE, 2000),)
    assert [now - then for now, then in zip(observed(source), before, strict=True)] == pytest.approx(
        [1, 2, SIZE]
    )
    assert runtime.ledger.downloads.totals.total() == SIZE + IMAGE.root.size * (source != "warm")
    assert times.report(trio.current_time() + PULL_TTL + 1) == ()


async def test_a_refused_pull_does_not_succeed_when_its_image_gets_warm(autojump_clock, runtime, times):
    runtime.request("HEAD", "manifests/v1")

    await runtime.warm("v1", IMAGE, peer="b")

    assert (times.report(trio.current_time()), runtime.ledger.downloads.totals) == ((), {})
    assert [pull.name.tag for pull in runtime.ledger.unfinished(trio.current_time())] == ["v1"]


async def test_a_resumed_pull_is_not_timed(autojump_clock, runtime, times):
    await runtime.begin("v1", IMAGE)
    runtime.open(IMAGE.blobs[2])
    await runtime.write(IMAGE.blobs[2], 190_000)
    await trio.sleep(STALL_TIMEOUT + 1)

    runtime.request("HEAD", "manifests/v1")
    runtime.request("GET", f"blobs/{IMAGE.blobs[2].digest}")
    await runtime.add(IMAGE.blobs[2])
    await runtime.record(":v1", IMAGE)

    assert runtime.ledger.downloads.totals.total() > 190_000
    assert times.report(trio.current_time()) == ()


async def test_a_pull_whose_start_the_mirror_missed_is_not_timed(autojump_clock, runtime, times):
    await runtime.add(IMAGE.root)
    await runtime.download(IMAGE.blobs[2])
    await runtime.record(":v1", IMAGE)

    assert times.report(trio.current_time()) == ()


def test_the_verdict_compares_only_pulls_of_similar_size():
    groups = [
        TimedPulls("peers", "100MB-1GB", 40, 6000 * MB, 19_000),
        TimedPulls("peers", "100MB-1GB", 1, 200 * MB, 1_000),
        TimedPulls("registry", "100MB-1GB", 9, 1700 * MB, 20_000),
        TimedPulls("registry", "0-10MB", 50, 50 * MB, 50_000),
        TimedPulls("warm", "1GB+", 2, 4000 * MB, 600),
    ]

    assert speed(groups)["verdict"] == (
        "Pulls from peers ran at 310 MB/s (41 pulls), and from the registry at 85 MB/s (9 pulls). "
        "Warm images were ready in 0.3 s on average (2 pulls)."
    )


@pytest.mark.parametrize(("size", "pulls"), [("1GB+", 2), ("0-10MB", 30)])
def test_too_few_comparable_pulls_give_no_rate(size, pulls):
    result = speed([TimedPulls("peers", "1GB+", 40, MB, 1), TimedPulls("registry", size, pulls, MB, 1)])

    assert not result["measured"]
    assert result["verdict"].startswith(f"Too few pulls to compare speeds: 40 from peers and {pulls} from")
