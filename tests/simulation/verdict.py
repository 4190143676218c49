"""The result of a scenario: its two runs, and what the oracle has found in them."""

import math
from dataclasses import dataclass, field

from simulation.cluster import Run
from simulation.exceptions import HEADINGS
from simulation.scenario import Scenario

WRONG, FAILED, LATE, NO_COVER = "wrong image", "failed", "late", "no outage cover"
COSTLY, CRASHED, GROWS = "extra copies", "crashed", "keeps growing"
LEFT, UNSAFE, COUNTED = "left behind", "unsafe copy", "more manifest downloads"
RULES = WRONG, FAILED, LATE, NO_COVER, COSTLY, CRASHED, GROWS, LEFT, UNSAFE, COUNTED

EXCEPTIONS = EXCEPTED, EXCEPTED_COST = "late by a known exception", "extra copies by a known exception"
"""Over a limit, for a cause that `simulation.exceptions` lists. Counted, but fails no search."""


@dataclass(frozen=True)
class Finding:
    rule: str
    circumstance: str
    text: str
    position: int | None = None
    """The pull's position in the scenario's events."""

    def __post_init__(self):
        if self.rule in EXCEPTIONS and self.circumstance not in HEADINGS:
            raise ValueError(f"list {self.circumstance!r} in simulation/exceptions.py and in the manual")

    @property
    def kind(self):
        return f"{self.rule}: {self.circumstance}"


@dataclass
class Verdict:
    scenario: Scenario
    control: Run
    mirrored: Run
    findings: list = field(default_factory=list)
    """Those that break one of the `RULES`."""
    exceptions: list = field(default_factory=list)

    def seconds(self, position):
        """Return the time of a pull without mirrors and with them, which is infinite if it fails."""
        start = self.scenario.events[position].at
        return tuple(success_at(one.pulls[position]) - start for one in (self.control, self.mirrored))

    @property
    def copies(self):
        """How often the registries sent each blob that was pulled, on average."""
        return self.mirrored.registry_bytes / max(self.mirrored.needed_bytes, 1)

    def copies_of(self, image):
        """Return how often the registries sent the layers of an image."""
        return sum(self.mirrored.fetched[one] for one in set(image.layers)) / image.size


def success_at(attempts):
    return attempts[-1].ended_at if attempts[-1].digest else math.inf
