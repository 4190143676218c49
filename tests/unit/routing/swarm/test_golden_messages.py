"""Each release's own encoder wrote these bytes. Every field has a distinct value, so a swap shows."""

import json
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

import lab
from spegel_gossip.routing.directory.keys import PackedKey
from spegel_gossip.routing.swarm.codec import decode_fetch_untrusted, encode_fetch
from spegel_gossip.routing.swarm.messages import (
    FetchNeed,
    FetchRequest,
    FetchResponse,
    Progress,
    ProgressItem,
    ProgressState,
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
