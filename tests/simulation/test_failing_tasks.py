"""A long-lived task raises an exception on every node at once, in the middle of a roll-out."""

import pytest
import trio

from simulation.oracle import CRASHED, judge
from simulation.scenario import MB, Image, Node, Pull, Scenario, layers
from spegel_gossip.node.tasks import TASKS, Supervisor

HELD = Image("registry.test/held:v1", layers("held", MB), held_by=(0,))
NEW = Image("registry.test/new:v1", layers("new", MB))
FAILS_AT = 0.3

UNAVAILABLE = {"peer-tls", "watchdog", "heap", "mounts", "startup-taint", "node-labels"}
"""The simulation has no TLS, processes, mounts or API server."""

ONLY_LISTENERS = {"ledger", "manifest_downloads", "bursts"}
FOR_BUILDS = {"pod-port", "pod-downloads", "base-expiry"}
SIMULATED = [name for name in TASKS if name not in UNAVAILABLE | ONLY_LISTENERS]


def roll_out(failing, monkeypatch):
    """Return the verdict, and how often the `failing` task was started."""
    warming = () if failing == "spare-cleanup" else (("warm-updates", "true"),)
    builds = (("pod-image", "registry.test/"), ("pod-client", "192.0.2.0/24")) * (failing in FOR_BUILDS)
    scenario = Scenario(
        (Node(down=10), Node(down=10)),
        (HELD, NEW),
        (Pull(0, 1, HELD.name), Pull(3, 0, NEW.name), Pull(3, 1, NEW.name)),
        settings=(("write-hosts", "true"), ("min-copies", "2"), *warming, *builds),
    )
    supervise, starts = Supervisor.supervise, []

    async def with_bug(self, name, run, *args):
        async def run_until_bug():
            starts.append(name)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, *args)
                if trio.current_time() < scenario.age + FAILS_AT:
                    await trio.sleep_until(scenario.age + FAILS_AT)
                    raise KeyError("injected")

        await supervise(self, name, *([run_until_bug] if name == failing else [run, *args]))

    monkeypatch.setattr(Supervisor, "supervise", with_bug)
    verdict = judge(scenario)
    assert {one.rule for one in verdict.findings} == {CRASHED}
    assert ["injected" in text for _, text in verdict.mirrored.crashes] == [True] * 2
    return verdict, len(starts)


@pytest.mark.parametrize("name", SIMULATED)
def test_pulls_end_as_without_a_mirror_when_a_task_fails(name, monkeypatch):
    verdict, starts = roll_out(name, monkeypatch)

    if TASKS[name].is_essential:
        assert starts == 2
        assert verdict.mirrored.registry_bytes > 2 * MB
    else:
        assert starts == 4
        assert verdict.mirrored.registry_bytes < 1.1 * MB
