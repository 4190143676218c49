"""A paused mirror sends the registry nothing, and catches up when it resumes."""

import pytest

from simulation.cluster import EPOCH
from simulation.oracle import judge
from simulation.registry import RegistryModel
from simulation.scenario import MB, Image, Node, NodeFault, Pause, Pull, RegistryFault, Scenario, layers

NAME = "registry.test/app:v1"
NODES = (Node(containerd="2.1.4"),) * 2
IMAGES = (Image(NAME, layers("app", MB)),)


@pytest.fixture
def own_requests(monkeypatch):
    """The times at which probes have reached the registry. The model makes no test pulls."""
    times, respond = [], RegistryModel.respond

    async def record(registry, request, client):
        if request.headers["user-agent"].endswith("(probe)"):
            times.append(registry._wall_clock() - EPOCH)
        return await respond(registry, request, client)

    monkeypatch.setattr(RegistryModel, "respond", record)
    return times


def test_a_pause_ends_the_watch_over_a_silent_registry(own_requests):
    events = (Pull(0, 0, NAME), RegistryFault(20, "silent", 150), Pull(21, 1, NAME))

    judge(Scenario(NODES, IMAGES, (*events, Pause(70, 0), Pull(180, 0, NAME))))

    assert 60 < max(own_requests) < 71


@pytest.mark.parametrize(
    "restart", [(), (NodeFault(10, 0, "mirror stops", 1),)], ids=["running", "restarted"]
)
def test_the_survey_that_outage_cover_needs_waits_for_the_resume(own_requests, restart):
    paused = (Pause(1, 0, 30), Pull(5, 0, NAME), *restart)

    verdict = judge(Scenario(NODES, IMAGES, (*paused, RegistryFault(40, "refuses"), Pull(41, 1, NAME))))

    assert min(own_requests) >= 31
    assert all(attempts[0].digest for attempts in verdict.mirrored.pulls.values())
