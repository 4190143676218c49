"""Draws a scenario from a seed. A fault that was found some other way becomes a new dimension of the draw."""

import math
from dataclasses import replace

from simulation.dice import Dice
from simulation.mishaps import Mishaps
from simulation.rollouts import BusyHerd, NextImage, Rollout, SlowHolder, SlowLeaseHolder, ThinUplink
from simulation.scenario import Site

RARE_ROLLOUTS = {6: BusyHerd, 10: SlowHolder, 14: ThinUplink, 16: SlowLeaseHolder}
"""By the seed's remainder after division by 20."""

SITES_CHANCE = 0.25


def draw(seed, sites_chance=SITES_CHANCE):
    """An even seed is two rollouts, and an odd one is a series of mishaps. Sites change nothing else."""
    if seed % 2:
        scenario = Mishaps(seed).scenario()
    else:
        rollout = RARE_ROLLOUTS.get(seed % 20, Rollout)(seed)
        scenario = NextImage(f"next {seed}").add_to(rollout.scenario())
    return Geography(f"sites {seed}").spread(scenario, sites_chance)


class Geography(Dice):
    """Spreads a cluster over two or three sites, with round trips of 2 to 400 ms between them."""

    def spread(self, scenario, chance):
        if not self._chance(chance):
            return scenario
        nodes = scenario.nodes
        rate = max(one.down for one in nodes) * self._pick(0.5, 1, math.inf)
        others = [
            Site(name, self._pick(0.001, 0.008, 0.02, 0.04, 0.08, 0.14 if name == "b" else 0.06), rate)
            for name in self._pick("b", "b", "bc")
        ]
        sites = [Site("a"), *others]
        places = [*sites, *(self._pick(*sites) for _ in nodes)][: len(nodes)]
        self._rng.shuffle(places)
        has_labels = any(one.zone for one in nodes) or self._chance(0.3)
        moved = (
            replace(node, site=site, zone=(site.name + node.zone) * has_labels)
            for node, site in zip(nodes, places, strict=True)
        )
        return replace(scenario, nodes=tuple(moved))
