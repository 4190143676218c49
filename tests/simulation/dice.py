"""The random choices that the draws make."""

import random


class Dice:
    def __init__(self, seed):
        self._seed, self._rng = seed, random.Random(seed)

    def _chance(self, probability):
        return self._rng.random() < probability

    def _pick(self, *options):
        return self._rng.choice(options)

    def _unpacking(self, *rates):
        """Return the fields of a `Node` for one of these rates. Layers that inflate more unpack slower."""
        rate = self._pick(*rates)
        return {"unpack": rate, "ingest": rate * self._pick(2, 5, 5, 10)}

    def _containerd(self):
        """Return the fields of a `Node` that describe its containerd."""
        return {
            "containerd": self._pick(*["2.4.3"] * 4, "2.1.4", "1.6.20"),
            "discards_layers": self._chance(0.1),
            "slots": self._pick(*[3] * 6, 5, 6, 10, 20),
        }
