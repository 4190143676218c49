"""The rules for nodes that warm images: what they may store, and that no pull pays for it.

The usual oracle excuses some copies and some delay for each fault. `judge_warming` also compares a scenario
with its *baseline*, in which no node warms, and the nodes that never pull have no faults.
"""

from dataclasses import replace
from functools import cache

from simulation.content import chain_of
from simulation.copies import MIN_SIZE, TOLERANCE
from simulation.faults import name_of, overlap, slow_nodes, without
from simulation.oracle import judge
from simulation.registry import Catalog
from simulation.scenario import Import, Inspect, NodeFault, Partition, Pull, Push
from simulation.timing import Timing
from simulation.verdict import COSTLY, LATE, LEFT, UNSAFE, WRONG, Finding
from spegel_gossip.stores.containerd.copies.records import SPARE_PREFIX

CLEANUP_SECONDS = 100
"""How long a node may keep parts of an image after the last attempt to pull it has failed."""

RESTART_SECONDS = 15
"""How long a mirror has to work again before it must have cleaned up."""

STOPPING_FAULTS = {"node dies", "mirror dies", "mirror stops", "mirror hangs", "containerd dies"}
STOPPING_FAULTS |= {"containerd hangs"}


def judge_warming(scenario):
    verdict = judge(scenario)
    baseline = cache(lambda: judge(baseline_of(scenario)))
    known = {(one.rule, one.position) for one in verdict.findings}
    verdict.findings += [
        *(one for one in _costs(verdict, baseline) if (one.rule, one.position) not in known),
        *stored_findings(verdict),
    ]
    return verdict


def baseline_of(scenario):
    plain = without(scenario, _idle_faults(scenario))
    return replace(
        plain,
        nodes=tuple(replace(one, settings=_without_warming(one.settings)) for one in plain.nodes),
        settings=_without_warming(plain.settings),
        events=tuple(Inspect(0) if isinstance(one, Inspect) else one for one in plain.events),
    )


def _without_warming(settings):
    return tuple(one for one in settings if not one[0].startswith("warm"))


def _idle_faults(scenario):
    """Return the faults of the nodes that never pull, and the numbers of those that are slow."""
    idle = set(range(len(scenario.nodes))) - {one.node for one in scenario.all(Pull, Import)}
    return [
        *(one for one in scenario.all(NodeFault) if one.node in idle),
        *(one for one in scenario.all(Partition) if idle.issuperset(one.nodes)),
        *(one for one in slow_nodes(scenario) if one in idle),
    ]


def _images(scenario):
    return [*scenario.images, *(one.image for one in scenario.all(Push))]


def _costs(verdict, baseline):
    """`baseline` returns the baseline's verdict. It is run only if something needs explaining."""
    scenario = verdict.scenario
    faults = [name_of(one, None) if not isinstance(one, int) else "slow" for one in _idle_faults(scenario)]
    circumstance = f"warming, idle {faults[0]}" if faults else "warming"
    for position in sorted(verdict.mirrored.pulls):
        if Timing(verdict, position).is_over_bound and not Timing(baseline(), position).is_over_bound:
            pull, seconds = scenario.events[position], verdict.seconds(position)[1]
            text = (
                f"it takes {seconds:.1f} s, against {baseline().seconds(position)[1]:.1f} s without warming"
            )
            yield Finding(
                LATE, circumstance, f"n{pull.node} pulls {pull.name} at {pull.at:g} s: {text}", position
            )
    held = {layer for image in scenario.images if image.held_by for layer in image.layers}
    for image in (one for one in _images(scenario) if one.size >= MIN_SIZE):
        copies, missing = verdict.copies_of(image), sum(one.size for one in set(image.layers) - held)
        if copies - TOLERANCE > missing / image.size and copies - TOLERANCE > baseline().copies_of(image):
            text = f"{image.name} costs {copies:.2f} copies, against {baseline().copies_of(image):.2f}"
            yield Finding(COSTLY, circumstance, f"{text} without warming")


def stored_findings(verdict):
    run = verdict.mirrored
    for node, naming in (entry for entry in run.namings if entry[1].is_by_mirror):
        text = f"n{node} stores {naming.digest[7:15]} as {naming.name} at {naming.at:.2f} s"
        if not any(
            (one.name, one.digest) == (naming.name, naming.digest) and one.at <= naming.at
            for _, one in run.namings
            if not one.is_by_mirror
        ):
            yield Finding(WRONG, "a copy has a guessed name", f"{text}, but no pull has")
        if not naming.record.startswith(SPARE_PREFIX):
            yield Finding(UNSAFE, "a copy has its real name", f"{text}, so a pod needs no pull")
    for node, key in run.unsafe_commits:
        yield Finding(UNSAFE, "not flushed", f"n{node} commits the snapshot {key[7:15]} before a flush")
    for at in run.contents:
        yield from _leftovers(verdict, at)


def _leftovers(verdict, at):
    """Find the parts of images that no pull has stored, on working nodes that have not tried to pull them."""
    scenario, run, catalog = verdict.scenario, verdict.mirrored, Catalog()
    stored = {one.digest for _, one in run.namings if one.at <= at and not one.is_by_mirror}
    built = {image: catalog.build(image) for image in _images(scenario)}
    pulls = {
        position: scenario.events[position] for position in run.pulls if scenario.events[position].at < at
    }
    recent = {
        pull.name
        for position, pull in pulls.items()
        if min(run.pulls[position][-1].ended_at, pull.at + pull.cancel_after) > at - CLEANUP_SECONDS
    }
    stopped = {
        one.node
        for one in scenario.all(NodeFault)
        if one.kind in STOPPING_FAULTS and overlap(one, at - RESTART_SECONDS, at)
    }
    for node in sorted(set(range(len(scenario.nodes))) - stopped):
        names = recent | {pull.name for pull in pulls.values() if pull.node == node}
        allowed = {one for one in built if one.name in names or built[one].root["digest"] in stored}
        allowed_keys = {key for image in allowed for key in _keys(built[image])}
        for image in (one for one in built if one not in allowed):
            keys = _keys(built[image]) - allowed_keys
            if kinds := [kind for kind, held in run.contents[at][node].items() if held & keys]:
                yield Finding(LEFT, kinds[0], f"n{node} has parts of {image.name} at {at:g} s: {kinds}")


def _keys(built):
    return {*(part["digest"] for part in built.parts), *chain_of(built.layers)}
