"""Draws a scenario from a seed. A fault that was found some other way becomes a new dimension of the draw."""

from simulation.mishaps import Mishaps
from simulation.rollouts import Rollout, SlowHolder


def draw(seed):
    """An even seed is a rollout, and an odd one is a series of mishaps."""
    return (Mishaps if seed % 2 else SlowHolder if seed % 20 == 10 else Rollout)(seed).scenario()
