"""Reads the saved results, and keeps track of the runs that they came from."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from statistics import median

from benchmarks.harness import OTHER_INTERPRETER, RESULTS


class NotSavedError(LookupError):
    """A part of a benchmark has no saved result."""


class Results:
    def __init__(self, directory: Path = RESULTS) -> None:
        self._directory = directory
        self._runs: dict[tuple[str, str, str], set[str]] = defaultdict(set)
        """The benchmarks that have been read, by release, processor and interpreter."""

    def values(self, benchmark: str, part: str, name: str) -> list[float]:
        """Return a figure's value in each round, or a target's value."""
        path = self._directory / f"{benchmark}.json"
        if not path.exists() or (saved := json.loads(path.read_text()).get(part)) is None:
            raise NotSavedError(f"The part `{part}` has no saved result. Run `scripts/bench {benchmark}`.")
        value = saved["figures"][name] if name in saved["figures"] else saved["targets"][name]["value"]
        processor = saved["machine"].partition(",")[0]
        self._runs[saved["release"], processor, saved.get("interpreter", OTHER_INTERPRETER)].add(benchmark)
        return value if isinstance(value, list) else [value]

    def median(self, benchmark: str, part: str, name: str) -> float:
        return median(self.values(benchmark, part, name))

    def origin(self) -> str:
        """Say on which release, machine and interpreter the values read so far were measured."""
        return " ".join(
            f"{_listed(f'`{name}`' for name in sorted(names))} measured spegel-gossip {release} "
            f"with {interpreter} (CPUs: {processor})."
            for (release, processor, interpreter), names in sorted(self._runs.items())
        )


def _listed(words: Iterable[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last
