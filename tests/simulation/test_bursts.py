"""Nodes that begin thirty pulls at once, as after a reboot."""

from unittest import mock

import pytest

from simulation.oracle import judge
from simulation.scenario import MB, Image, Node, Pull, Registry, Scenario, layers
from spegel_gossip.pullpath.model import PullPath

FAR = Registry(latency=0.04, has_logins=True, is_hosted=True)
TINY = [(200_000, 200_000)] * 30
MIXED = [(3 * MB, 100_000), (50_000,)] * 15


def burst(sizes, registry, nodes, node=Node()):  # noqa: B008 - immutable
    """The pulls begin 10 ms apart, so that they have the same order with and without mirrors."""
    images = [Image(f"registry.test/app{at}:v1", layers(f"app{at}-", *one)) for at, one in enumerate(sizes)]
    pulls = [Pull(at / 100, number, one.name) for at, one in enumerate(images) for number in range(nodes)]
    return Scenario((node,) * nodes, tuple(images), tuple(pulls), (registry,), age=2)


def judge_with(scenario, *, shared_slots):
    """The model's containerd reports its settings as 1.x does, which does not show that pulls share slots."""
    with mock.patch.object(PullPath, "shared_download_slots", return_value=shared_slots):
        return judge(scenario)


def listings(verdict):
    """Return the work of containerd's progress reports, relative to that with no mirror."""
    return sum(verdict.mirrored.listed) / sum(verdict.control.listed)


@pytest.mark.parametrize(("shared_slots", "least", "most"), [(0, 2, 10), (3, 0, 1)], ids=["unpaced", "paced"])
def test_a_slow_mirror_multiplies_containerds_listings_unless_it_paces_the_burst(shared_slots, least, most):
    verdict = judge_with(burst(TINY, Registry(), 2, Node(cpu=0.3)), shared_slots=shared_slots)
    assert least < listings(verdict) < most


@pytest.mark.matrix
@pytest.mark.parametrize(
    "scenario",
    [
        burst(TINY, Registry(rate=80), 3),
        burst(TINY, FAR, 1),
        burst(MIXED, FAR, 3),
        burst(MIXED, Registry(rate=10), 1),
    ],
    ids=["slow registry", "far registry", "herd at a far registry", "longer than the hold"],
)
def test_a_paced_burst_breaks_no_rule(scenario):
    verdict = judge_with(scenario, shared_slots=3)
    assert verdict.findings == []
    assert listings(verdict) < 1
