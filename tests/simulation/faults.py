"""What is wrong in a scenario: the faults of a span of time, and the nodes that are slower than the rest."""

import math
from dataclasses import replace

from simulation.scenario import NodeFault, Partition, RegistryFault


def overlap(event, start, end):
    return max(0, min(end, event.at + event.duration) - max(start, event.at))


def faults_between(scenario, start, end):
    return [one for one in scenario.all(NodeFault, Partition, RegistryFault) if overlap(one, start, end)]


def registry_faults(scenario, pull):
    faults = scenario.all(RegistryFault)
    return [one for one in faults if one.registry == pull.registry and one.node in {None, pull.node}]


def runtime_faults(scenario, pull):
    """Return the faults that stop a pull's own containerd."""
    return node_faults(scenario, pull.node, "node dies", "containerd dies", "containerd hangs", "disk hangs")


def node_faults(scenario, node, *kinds):
    return [one for one in scenario.all(NodeFault) if one.node == node and one.kind in kinds]


def trials(run, **fields):
    """Return the time and the node of each trial that a mirror has logged with these fields."""
    wanted = {f"{key}={value}" for key, value in fields.items()}
    return [(at, node) for at, node, text, _ in run.timeline if wanted <= set(text.split())]


def slow_nodes(scenario):
    return [number for number, node in enumerate(scenario.nodes) if node != _like_the_best(node, scenario)]


def without(scenario, causes):
    """Return a scenario without some faults, and in which some slow nodes are like the others."""
    return replace(
        scenario,
        nodes=tuple(
            _like_the_best(node, scenario) if number in causes else node
            for number, node in enumerate(scenario.nodes)
        ),
        # Each event keeps its position.
        events=tuple(replace(one, at=math.inf) if one in causes else one for one in scenario.events),
    )


def _like_the_best(node, scenario):
    nodes = scenario.nodes
    down, disk = max(one.down for one in nodes), max(one.disk for one in nodes)
    up = node.up and max(node.up, down)
    return replace(node, down=down, up=up, disk=disk, route=None, cpu=None)


def name_of(fault, node):
    """Name a fault as it appears to a node."""
    if isinstance(fault, Partition):
        return "partition"
    if isinstance(fault, RegistryFault):
        return f"registry {fault.kind}" + " for a peer" * (fault.node not in {None, node})
    return f"{'own' if fault.node == node else 'peer'} {fault.kind}"
