"""A pull behaves the same when every diagnostic task and listener is dead, or raises."""

from functools import cache

import pytest
import trio

from simulation.oracle import CRASHED, judge
from simulation.scenario import MB, Image, Node, Pull, Scenario, layers
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.node.ledger import LedgerListeners
from spegel_gossip.node.tasks import DIAGNOSTIC_TASKS, Supervisor

# Six layers, so that containerd's three requests do not reveal the image's size.
APP = Image("registry.test/app:v1", layers("app", *[MB] * 6))
ROLL_OUT = Scenario((Node(down=100),) * 2, (APP,), (Pull(0, 0, APP.name), Pull(2, 1, APP.name)))


class Dead:
    """Takes the place of a task, of a listener to the store, or of a listener to the ledger."""

    def on_report(self, *_):
        pass

    on_received = on_counted = on_pulled = property(lambda self: self.on_report)

    async def on_content(self, event):
        self.on_report()

    async def run(self):
        self.on_report()
        await trio.sleep_forever()


class Raising(Dead):
    def on_report(self, *_):
        raise KeyError("injected")


def replace_diagnostics(patch, stand_in):
    def wrap(owner, method, replacement):
        real = getattr(owner, method)

        def choose(self, task, *args):
            return replacement(real, self, task) if task in DIAGNOSTIC_TASKS else real(self, task, *args)

        patch.setattr(owner, method, choose)

    async def start(_real, tasks, task):
        tasks.start_soon(task, stand_in.run)

    wrap(Supervisor, "start", start)
    wrap(Supervisor, "supervise", lambda real, self, task: real(self, task, stand_in.run))
    wrap(Supervisor, "subscribe", lambda real, self, task: real(self, task, stand_in.on_content))
    wrap(LedgerListeners, "subscribe", lambda real, self, task: real(self, task, stand_in))


@cache
def roll_out(stand_in=None):
    """Return the broken rules, and what the pulls did."""
    layers_after, sizes = Ledger.layers_after, []

    def note_sizes(ledger, digest):
        upcoming = layers_after(ledger, digest)
        sizes.append(sum(upcoming.values()))
        return upcoming

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ledger, "layers_after", note_sizes)
        if stand_in:
            replace_diagnostics(patch, stand_in())
        verdict = judge(ROLL_OUT)
    run = verdict.mirrored
    attempts = [[attempt.digest for attempt in pull] for pull in run.pulls.values()]
    behaviour = {
        "attempts": attempts,
        "from the registry": run.fetched,
        "foresees queued layers": max(sizes) >= 3 * MB,
    }
    return {finding.rule for finding in verdict.findings}, behaviour


@pytest.mark.parametrize(("stand_in", "broken_rules"), [(Dead, set()), (Raising, {CRASHED})])
def test_a_pull_behaves_the_same_without_diagnostics(stand_in, broken_rules):
    _, usual = roll_out()

    assert roll_out(stand_in) == (broken_rules, usual)
    assert usual["foresees queued layers"]
    assert usual["from the registry"].total() == APP.size
