"""Draws a scenario from a seed. A fault that was found some other way becomes a new dimension of the draw."""

from simulation.mishaps import Mishaps
from simulation.rollouts import BusyHerd, Rollout, SlowHolder, SlowLeaseHolder

RARE_ROLLOUTS = {6: BusyHerd, 10: SlowHolder, 16: SlowLeaseHolder}
"""By the seed's remainder after division by 20."""


def draw(seed):
    """An even seed is a rollout, and an odd one is a series of mishaps."""
    return (Mishaps if seed % 2 else RARE_ROLLOUTS.get(seed % 20, Rollout))(seed).scenario()
