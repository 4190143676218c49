"""A pull survives each fault, and continues from a peer if a peer has the blob."""

from collections.abc import Callable, Mapping

import pytest

from e2e.faults.fault_matrix import FAULTS, LAYER_SIZE, MIDDLE, Fault, play
from e2e.faults.fault_recoveries import RECOVERIES, Recovery
from lab import images
from lab.cluster import Lab

ON_EVERY_CHANGE = {
    "source black-holed",
    "only source pauses in an outage",
    "own mirror killed",
    "own mirror terminated",
    "disk full",
}
"""The faults that always run, because their outcome depends on the kernel and containerd.

The other faults run here only before a release. They are also covered by test_killed_while_serving,
test_faults_wrong_bytes, test_swarm_slow_holder and tests/integration/transfer.
"""

FRAME = images.MIB
"""Bytes that may be counted twice when a download resumes. containerd writes in chunks of this size."""


def cases(faults: Mapping[str, object], first_seed: int):
    """Build a case for each fault, with the transfer service and with a client-side pull as in 1.6."""
    found = []
    for seed, (name, fault) in enumerate(faults.items(), first_seed):
        marks = () if name in ON_EVERY_CHANGE else pytest.mark.matrix
        found.append(pytest.param(fault, seed, False, id=name, marks=marks))
        marks = (pytest.mark.two_ways, pytest.mark.matrix)
        found.append(pytest.param(fault, seed + 500, True, id=f"{name}-local", marks=marks))
    return found


@pytest.mark.parametrize(
    ("fault", "seed", "local"), cases({fault.name: fault for fault in FAULTS}, first_seed=800)
)
def test_a_pull_survives_the_fault(fault: Fault, seed: int, local: bool, lab: Lab) -> None:
    outcome = play(lab, fault, seed=seed, local=local)

    assert outcome.succeeded, outcome.log
    if fault.needs_upstream:
        assert 0 < outcome.upstream_bytes <= LAYER_SIZE - MIDDLE + FRAME
    else:
        assert outcome.upstream_bytes == 0
        assert outcome.peer_bytes == 0 or outcome.peer_bytes >= LAYER_SIZE


@pytest.mark.parametrize(("recover", "seed", "local"), cases(RECOVERIES, first_seed=850))
def test_the_pull_after_one_that_failed_comes_from_a_peer(
    recover: Callable[..., Recovery], seed: int, local: bool, lab: Lab
) -> None:
    recovery = recover(lab, seed=seed, local=local)

    assert recovery.first_error != ""
    assert recovery.next.succeeded, recovery.next.log
    assert recovery.next.upstream_bytes == 0
