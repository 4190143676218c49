from contextlib import suppress

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.diagnostics.cluster import reports
from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.messages import encode

LINK = reports.SourceProgress(source="b", received=4, rate=5, is_active=True)
PULL = reports.PullProgress(
    image="app",
    state="done",
    total=3,
    links=(LINK,),
    age_ms=10,
    download_ms=11,
    duration_ms=12,
    is_warm=True,
    digest="d",
    is_size_known=False,
)
STATUS = reports.StatusReport(
    findings=(
        reports.ReportedFinding(
            check="clock", level="warn", cause="c", summary="s", remedy="r", about=("x",)
        ),
    ),
    registry_bytes=1,
    peer_bytes=2,
    registries_down=("down",),
    pulls=(PULL,),
    traffic=(reports.NodeTraffic(node="a", since_ms=6, upstream=7, peers=8, cross_zone=9),),
    timed_pulls=(
        reports.TimedPulls(
            source="peers",
            size="1GB+",
            pulls=13,
            received=14,
            duration_ms=15,
            image="i",
            ended_ms=18,
            from_registry=19,
        ),
    ),
    orphaned_pulls=(("c", PULL),),
    probe_age_ms=16,
    early_bytes=17,
    may_keep_layers=False,
    has_unpinned_import=True,
    registries_failing=("failing",),
)
IMAGES = [
    reports.ReportedImage(repository="r", tag="t", digest="d", size=1, is_complete=True, platforms=("p",))
]


def wire_forms(*extra):
    pull = ["app", "done", 3, [["b", 4, 5, True, *extra]], 10, 11, 12, True, "d", False, *extra]
    status = [
        [["clock", "warn", "c", "s", "r", ["x"], *extra]],
        1,
        2,
        ["down"],
        [pull],
        [["a", 6, 7, 8, 9, *extra]],
        [["peers", "1GB+", 13, 14, 15, "i", 18, 19, *extra]],
        [["c", pull]],
        16,
        17,
        False,
        True,
        ["failing"],
        *extra,
    ]
    return msgpack.packb(status), msgpack.packb(
        [
            [
                "r",
                "t",
                "d",
                1,
                True,
                ["p"],
                False,
                "",
                0,
                False,
                False,
                False,
                "",
                False,
                False,
                True,
                [],
                False,
                *extra,
            ]
        ]
    )


def test_the_field_order_is_fixed():
    assert (encode(STATUS), encode(IMAGES)) == wire_forms()


@pytest.mark.parametrize("extra", [(), ("from a later release",)])
def test_appended_fields_are_ignored(extra):
    status, images = wire_forms(*extra)

    assert reports.decode_status_untrusted(status) == STATUS
    assert reports.decode_images_untrusted(images) == IMAGES


def test_the_report_on_pulls_keeps_its_order_and_may_lack_its_last_field():
    report = reports.PullerReport("linux/amd64", {"r": ("bypass",)}, ("b",))
    fields = ["linux/amd64", {"r": ["bypass"]}, ["b"]]

    assert encode(report) == msgpack.packb(fields)
    assert reports.decode_puller_untrusted(msgpack.packb(fields[:2])).unreachable == ()
    assert reports.decode_puller_untrusted(msgpack.packb([*fields, "later"])) == report


def test_an_unknown_level_is_a_warning():
    report = reports.StatusReport((reports.ReportedFinding("disk", "later"),))

    assert reports.decode_status_untrusted(encode(report)).findings[0].level == "warn"


@given(st.integers(0, 50), st.binary(max_size=3))
def test_a_damaged_report_raises_only_decode_error(position, damage):
    decoders = reports.decode_status_untrusted, reports.decode_images_untrusted
    for decode, data in zip(decoders, wire_forms(), strict=True):
        with suppress(DecodeError):
            assert decode(data[:position] + damage + data[position + 1 :]) is not None
