"""The swarm's datagrams keep their bytes, and those of earlier releases are understood or ignored."""

import json
from pathlib import Path

import pytest

from spegel_gossip.interfaces.messages import encode
from spegel_gossip.swarm.messages import (
    Deal,
    FollowerReport,
    Measurement,
    NodeRole,
    PullReport,
    Report,
    Sample,
    Turn,
    Verdict,
    decode_untrusted,
)

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "swarm.json").read_text())
KEY = bytes([1, *range(32)])
MEASURED = (Measurement(2, 3, 4_000, 5_000, 6, 7_000),)
SOLO = (Measurement(2, 3, 4_000, 5_000, 6, 7_000, 8_000, 9_000),)
MESSAGES = {
    "0.4.0": {
        "report": Report(1, KEY, NodeRole.READING, 2, 3, True, (4,), True, False, True),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (2, 3), (2,), True),
        "limit": None,
    },
    "0.5.0": {
        "report": Report(1, KEY, NodeRole.READING, 2, 3, True, (4,), False, False, True, True, 2),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (2,), (2,), True),
        "pull report": PullReport(1, "registry.test", "app", MEASURED, 8, 9, True),
        "turn": Turn(1, MEASURED, True, (2,), 8),
    },
    "0.6.0": {
        "report": Report(1, KEY, NodeRole.READING, 2, 3, True, (4,), False, False, True, True, 2),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (), (2,), True),
        "pull report": PullReport(
            1, "registry.test", "app", SOLO, 8, 9, True, False, 10, 11, Sample(1, 2, 3, 4), 12
        ),
        "turn": Turn(1, SOLO, True, (), 8, 9, Sample(1, 2), 12),
    },
    "0.8.0": {
        "report": Report(1, KEY, NodeRole.FETCHING, 2, 3, True, (4,), False, False, True, True, 2, 5_000),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (3,), (2,), True, False, 6_000),
    },
    "0.9.0": {
        "report": Report(
            1, KEY, NodeRole.READING, 2, 3, True, reach_ms=70, holders=(4, 5), is_impatient=True
        ),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (3,), (2,), True, False, 6_000, 7_000),
        "pull report": PullReport(1, "registry.test", "app", SOLO, 8, 9, True, request=12, largest=7_000),
        "turn": Turn(1, SOLO, True, (), 8, 9, None, 12, 7_000),
    },
    "0.10.0": {
        "report": Report(1, KEY, NodeRole.FETCHING, 2, 3, True, multiplier_percent=250),
        "deal": Deal(1, Verdict.READ, (2, 3, 4), (3,), (2,), pause_ms=7_000, multiplier_percent=250),
        "pull report": PullReport(1, "registry.test", "app", SOLO, 8, 9, True, largest=7_000, ceiling=6_000),
        "turn": Turn(1, SOLO, True, (), 8, 9, None, 12, 7_000, 6_000),
    },
    "0.11.0": {"follower report": FollowerReport(1, KEY, NodeRole.READING, 2, 3, True, wants_pieces=True)},
    "0.13.0": {
        "report": Report(1, KEY, NodeRole.READING, 2, 3, True, gives_way=True),
        "follower report": FollowerReport(1, KEY, NodeRole.READING, 2, 3, True, wants_pieces=True),
    },
}
LATEST = {name: release for release in MESSAGES for name, message in MESSAGES[release].items() if message}


@pytest.mark.parametrize("name", LATEST)
def test_a_message_keeps_its_bytes(name):
    assert encode(MESSAGES[LATEST[name]][name]).hex() == GOLDEN[LATEST[name]][name]


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in GOLDEN for name in GOLDEN[release]]
)
def test_a_message_is_understood_or_ignored(release, name):
    assert decode_untrusted(bytes.fromhex(GOLDEN[release][name])) == MESSAGES.get(release, {}).get(name)
