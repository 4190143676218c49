"""Short chaos runs. A bug that a run finds gets a deterministic test of its own, next to the code."""

import pytest

from chaos.run import ChaosRun
from lab.absent import not_run
from lab.cluster import Lab, missing_for_lab
from lab.containerd import BOTH, NEWEST, ContainerdMissingError


# These two draw nearly every kind of fault.
@pytest.mark.parametrize("seed", [12, pytest.param(2078, marks=pytest.mark.matrix)])
def test_pulls_end_as_without_a_mirror_during_random_faults(seed):
    if reason := missing_for_lab():
        not_run(reason)
    try:
        lab = Lab(nodes=5, containerd=NEWEST)
    except ContainerdMissingError as error:
        not_run(str(error))
    with lab:
        assert ChaosRun(lab, seed=seed, seconds=30, versions=BOTH, report=print).run() == []
