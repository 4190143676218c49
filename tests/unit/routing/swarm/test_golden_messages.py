"""The swarm's datagrams keep their bytes, and those of earlier releases are understood."""

import json
from pathlib import Path

import pytest

from spegel_gossip.interfaces.messages import encode
from spegel_gossip.routing.swarm import legacy
from spegel_gossip.routing.swarm.messages import Deal, Limit, Report, Role, Verdict, decode_untrusted

GOLDEN = json.loads((Path(__file__).parents[3] / "golden" / "swarm.json").read_text())
KEY = bytes([1, *range(32)])
MESSAGES = {
    "report": Report(1, KEY, Role.READING, 2, 3, True, (4,), True, False, True),
    "deal": Deal(1, Verdict.READ, (2, 3, 4), (2, 3), (2,), True),
    "limit": Limit(0, 1_000, 2_000),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_a_message_keeps_its_bytes(name):
    data = bytes.fromhex(GOLDEN["0.4.0"][name])
    assert (encode(MESSAGES[name]), decode_untrusted(data)) == (data, MESSAGES[name])


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_an_older_node_is_a_waiting_reader_or_a_lease_holder(release):
    def translate(name):
        [report] = legacy.decode_untrusted(bytes.fromhex(GOLDEN[release][name]))
        return report

    assert translate("request") == Report(1, KEY, Role.WAITING, 3_000, 4_000, failed=(5, 6))
    assert translate("request must_decide").must_decide
    roles = [translate(f"progress {state}").role for state in ("ARRIVING", "DONE", "ENDED", "IDLE")]
    assert roles == [Role.FETCHING, Role.HOLDING, Role.GONE, Role.GONE]


@pytest.mark.parametrize(
    ("deal", "expected"),
    [
        (Deal(9, Verdict.READ, (10,), (10,), (10,)), "98210901910a00000000"),
        (Deal(9, Verdict.LEASE), "982109039000010000"),
        (Deal(9, Verdict.READ), "982109049000000000"),
        (Deal(9, Verdict.DECLINED), "982109069000000000"),
    ],
)
def test_an_older_node_gets_its_own_kind_of_response(deal, expected):
    assert legacy.encode(deal).hex() == expected
