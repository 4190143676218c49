"""The random choices that the draws make."""

import random


class Dice:
    def __init__(self, seed):
        self._seed, self._rng = seed, random.Random(seed)

    def _chance(self, probability):
        return self._rng.random() < probability

    def _pick(self, *options):
        return self._rng.choice(options)

    def _containerd(self):
        """Return the fields of a `Node` that describe its containerd."""
        return {
            "containerd": self._pick(*["2.4.3"] * 4, "2.1.4", "1.6.20"),
            "discards_layers": self._chance(0.1),
            "slots": self._pick(*[3] * 6, 5, 6, 10, 20),
        }
