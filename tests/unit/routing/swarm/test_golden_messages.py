"""Each release's own encoder wrote these bytes. Every field has a distinct value, so a swap shows."""

import json
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

import lab
from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.swarm.codec import decode_fetch_untrusted, encode_fetch
from spegel_gossip.routing.swarm.messages import (
    DownloadReport,
    FetchNeed,
    FetchRequest,
    FetchResponse,
    LinkReport,
    Progress,
    ProgressItem,
    ProgressState,
    Role,
    SlowNotice,
    Verdict,
)

GOLDEN = json.loads((Path(lab.__file__).parents[1] / "golden" / "swarm.json").read_text())
KEY = PackedKey(b"\x01" + bytes(range(32)))
NEED = FetchNeed(offset=3000, total=4000, failed=(5, 6), stalled=(7,), missing_bytes=8000)
REQUEST = FetchRequest(id=1, key=KEY, view=2, need=NEED)
RESPONSE = FetchResponse(id=9, verdict=0, sources=(10, 11), size=12000, token=13, stamp=14, depth=15)
ITEM = ProgressItem(key=KEY, token=18, offset=3000, total=4000, parent=19)
MESSAGES = {
    "request": REQUEST,
    "request must_decide": replace(REQUEST, must_decide=True),
    "request no partial": replace(REQUEST, need=replace(NEED, can_serve_partial=False)),
    "request lease only": replace(REQUEST, need=replace(NEED, is_lease_only=True)),
    **{f"response {verdict.name}": replace(RESPONSE, verdict=verdict) for verdict in Verdict},
    **{
        f"progress {state.name}": Progress(
            id=16, sharing=17, is_growing=True, items=(replace(ITEM, state=state),)
        )
        for state in ProgressState
    },
}


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in GOLDEN for name in GOLDEN[release]]
)
def test_a_released_message_decodes(release, name):
    assert decode_fetch_untrusted(bytes.fromhex(GOLDEN[release][name])) == MESSAGES[name]


@pytest.mark.parametrize("name", GOLDEN["0.2.0"])
def test_the_encoder_only_appends_fields(name):
    released = msgpack.unpackb(bytes.fromhex(GOLDEN["0.2.0"][name]))
    assert msgpack.unpackb(encode_fetch(MESSAGES[name]))[: len(released)] == released


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        (
            LinkReport(
                1,
                rate=2,
                upload_rate=3,
                peak_upload_rate=4,
                fair_rate=5,
                saturated_readers=6,
                download_rate=7,
                registry_rate=8,
            ),
            [35, 1, 2, 3, 4, 5, 6, 7, 8],
        ),
        (SlowNotice(1, node=2, upload_rate=3), [36, 1, 2, 3]),
        (DownloadReport(1, rate=2), [37, 1, 2]),
        (
            replace(REQUEST, need=FetchNeed(3, 4, is_untested=True)),
            [32, 1, KEY, 2, 3, 4, 256, [], [], 0, [], 0, [], [], []],
        ),
        (
            replace(
                REQUEST,
                need=FetchNeed(3, 4, slow=(5,), slower_than_registry=(6,), is_slow=True, role=Role.LEAF),
            ),
            [32, 1, KEY, 2, 3, 4, 160, [], [], 0, [], 0, [], [5], [6]],
        ),
    ],
)
def test_the_layout_of_the_rate_fields(message, fields):
    assert encode_fetch(message) == msgpack.packb(fields)


def test_a_request_fits_the_short_array_that_0_1_0_requires():
    assert len(msgpack.unpackb(encode_fetch(REQUEST))) <= 15
