from dataclasses import replace

import pytest

from spegel_gossip.routing.swarm.bottleneck import Bottleneck, Bottlenecks, ReaderState
from spegel_gossip.routing.swarm.messages import LinkReport
from spegel_gossip.routing.swarm.rates import MEMORY, StepMeter
from spegel_gossip.routing.swarm.uplink import SAMPLE_INTERVAL, Uplink, Upload

MB = 1_000_000
LINK = LinkReport(1, 2 * MB, upload_rate=2 * MB, peak_upload_rate=2 * MB, fair_rate=2 * MB)
READER = ReaderState(
    share=1.0,
    remaining_bytes=100 * MB,
    is_from_holder=True,
    is_blocked=False,
    is_relaying=False,
    upload_capacity=0.0,
)
FAST_SOURCE = {"upload_rate": 50 * MB, "peak_upload_rate": 50 * MB}


def reported(counts, *, backlog=1, pause=0.0):
    uplink, delivered = Uplink(), [0]
    uplink.opened(Upload("r", lambda: (delivered[0], delivered[0] + backlog)), 0.0)
    for index, count in enumerate(counts):
        delivered[0] += count
        report = uplink.sample(uplink.next_sample_at() + pause * (index == 5))
    return report.get("r")


def test_a_steady_backlog_is_reported_with_its_rate():
    assert reported([MB] * 12) == pytest.approx(MB / SAMPLE_INTERVAL)


def test_a_reader_that_keeps_up_is_not_reported():
    assert reported([1_000] * 12, backlog=0) is None


@pytest.mark.parametrize("counts", [[MB] * 9, [1 << n for n in range(12)], [MB] * 5 + [0] * 7, [0] * 12])
def test_a_short_window_a_slow_start_and_a_stall_are_not_rates(counts):
    assert reported(counts) is None


def test_a_pause_of_the_process_hardly_lowers_the_rate():
    assert reported([MB] * 12, pause=5.0) > 0.9 * MB / SAMPLE_INTERVAL


@pytest.mark.parametrize(
    ("link", "reader", "expected"),
    [
        pytest.param({}, {}, Bottleneck.UNKNOWN, id="no evidence"),
        pytest.param({}, {"is_relaying": True}, Bottleneck.READER, id="a relay steps aside"),
        pytest.param({"saturated_readers": 2}, {}, Bottleneck.SOURCE, id="slow to two readers"),
        pytest.param({"saturated_readers": 2}, {"is_blocked": True}, Bottleneck.READER, id="slow disk"),
        pytest.param({**FAST_SOURCE, "fair_rate": 25 * MB}, {}, Bottleneck.READER, id="fast to others"),
        pytest.param(
            {**FAST_SOURCE, "rate": 25 * MB},
            {"is_blocked": True, "write_rate": 7 * MB},
            Bottleneck.READER,
            id="socket buffers hide a slow containerd",
        ),
        pytest.param(
            {**FAST_SOURCE, "rate": 12 * MB, "fair_rate": 12 * MB, "saturated_readers": 4},
            {"is_blocked": True, "write_rate": 10 * MB},
            None,
            id="equally slow disks",
        ),
        pytest.param({}, {"is_relaying": True, "can_test_speed": True}, None, id="a relay tests first"),
        pytest.param(FAST_SOURCE, {}, None, id="shared by many"),
        pytest.param({}, {"remaining_bytes": 5 * MB}, None, id="almost done"),
        pytest.param({}, {"upload_capacity": 2 * MB}, None, id="all links are slow"),
        pytest.param({}, {"is_from_holder": False}, None, id="the source receives no faster"),
    ],
)
def test_which_end_of_a_slow_link_is_blamed(link, reader, expected):
    assert Bottlenecks().judge("s", replace(LINK, **link), replace(READER, **reader), 0.0) is expected


def test_conclusions_expire_and_faster_transfers_refute_them():
    known = Bottlenecks()
    known.judge("s", LINK, READER, 0.0)
    known.judge("s", LINK, replace(READER, is_blocked=True), 0.0)
    assert (known.is_slow(MEMORY - 1), known.slow_sources(MEMORY - 1)) == (True, ["s"])
    assert (known.is_slow(MEMORY), known.slow_sources(MEMORY)) == (False, [])

    known.received(30 * MB, 1.0)
    known.judge("s", replace(LINK, rate=50 * MB), READER, 1.0)
    assert (known.is_slow(1.0), known.slow_sources(1.0)) == (False, [])


def test_a_reader_that_became_slow_accuses_one_source_and_then_finds_itself():
    known = Bottlenecks()
    known.received(30 * MB, 0.0)
    found = [known.judge(source, LINK, READER, 1.0) for source in "abcd"]
    assert found == [Bottleneck.SOURCE, Bottleneck.UNKNOWN, Bottleneck.UNKNOWN, Bottleneck.READER]
    assert known.slow_sources(1.0) == []


def test_the_idle_time_after_a_manifest_does_not_lower_the_download_rate():
    meter = StepMeter()
    meter.add(2_000, 0.0)
    meter.add(2 * MB, 5.0)
    assert meter.rate == 0
    meter.add(2 * MB, 6.0)
    assert meter.rate == 2 * MB


def test_a_dip_on_a_narrow_link_counts_only_if_it_lasts():
    bottlenecks, reader = Bottlenecks(), replace(READER, is_from_holder=False)
    dip = LinkReport(1, MB, upload_rate=MB, peak_upload_rate=5 * MB)
    verdicts = [bottlenecks.judge("s", dip, reader, now) for now in (0, 0.5, 1, 3, 3.5, 4, 4.5, 5)]
    assert verdicts == [None] * 7 + [Bottleneck.UNKNOWN]


def test_a_lease_holder_with_a_moderate_rate_is_blamed_only_if_it_stays_slow():
    rates = dict.fromkeys(("rate", "upload_rate", "peak_upload_rate", "fair_rate"), 11 * MB)
    link = replace(LINK, **rates, download_rate=45 * MB, registry_rate=50 * MB, saturated_readers=2)
    reader = replace(READER, is_from_holder=False)
    bottlenecks = Bottlenecks()
    verdicts = [bottlenecks.judge("s", link, reader, now) for now in (0.0, 0.3, 0.7)]
    assert verdicts == [None, None, Bottleneck.SOURCE]
