"""Something fails in the middle of a herd's pull that is not the end of a node: whoever can complete does."""

import pytest

from e2e import herds
from e2e.herds import Links
from e2e.swarm.herd_faults import FAULTS, FaultResult, HerdFault, play, play_wrong_credentials
from lab import images
from lab.cluster import Lab

NODES = 4
LINKS = Links(registry=100.0)
LAYER = 48 * images.MIB
MAX_EGRESS = 2.0

MAX_FETCHERS = 3.0
"""Nodes that fetch a blob at once, by the rule. Whether a line that drips, or an owner that is gone, makes a
third one fetch depends on timing, which varies on a busy machine."""

HEADERS = 0.05
"""What TCP/IP adds to the bytes of blobs, and repeats where a link fails; ample."""

# What becomes of a herd when whoever fetches is gone is in test_swarm_faults.
CONTAINERDS = {"pull cancelled", "containerd restarted", "registry away"}
"""What depends on what containerd does."""

LINES = {"throttled", "owner killed"}
"""What tests/engines plays on every change."""

CASES = [
    pytest.param(
        fault,
        970 + number,
        id=fault.name.replace(" ", "-"),
        marks=pytest.mark.matrix if fault.name in LINES else (),
    )
    for number, fault in enumerate(FAULTS)
    if fault.name in CONTAINERDS | LINES
]


@pytest.fixture
def herd_lab(lab: Lab) -> Lab:
    herds.start(lab)
    return lab


def assert_all_have_it(result: FaultResult, *, most: float = MAX_EGRESS) -> None:
    assert result.herd.failed == []
    # By what left the registry, because its log has a request only when its connection has ended.
    assert result.herd.sent <= most + HEADERS


@pytest.mark.parametrize(("fault", "seed"), CASES)
def test_a_herd_outlives(herd_lab: Lab, fault: HerdFault, seed: int) -> None:
    result = play(herd_lab, fault, seed=seed, layer_size=LAYER, links=LINKS)

    assert_all_have_it(result, most=MAX_EGRESS if fault.name == "pull cancelled" else MAX_FETCHERS)
    if not fault.hits_all:
        assert result.others_failed == []


def test_whom_the_registry_refuses_costs_the_others_nothing_but_time(herd_lab: Lab) -> None:
    result = play_wrong_credentials(herd_lab, seed=960, layer_sizes=[LAYER // 4] * 4, links=LINKS)

    # Without a mirror these three would cost three, so it is not held to the rule's three: usual is one.
    assert_all_have_it(result)
    assert result.others_failed == []
