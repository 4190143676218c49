"""Reads the saved results, and keeps track of the runs that they came from."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness import OTHER_INTERPRETER, RESULTS


class NotSavedError(LookupError):
    """A part of a benchmark has no saved result."""


class _Run(NamedTuple):
    release: str
    processor: str
    interpreter: str


class Results:
    def __init__(self, directory: Path = RESULTS) -> None:
        self._directory = directory
        self._runs: dict[str, dict[str, _Run]] = defaultdict(dict)
        """The run of each part that has been read, by benchmark."""

    def values(self, benchmark: str, part: str, name: str) -> list[float]:
        """Return a figure's value in each round, or a target's value."""
        path = self._directory / f"{benchmark}.json"
        if not path.exists() or (saved := json.loads(path.read_text()).get(part)) is None:
            raise NotSavedError(f"The part `{part}` has no saved result. Run `scripts/bench {benchmark}`.")
        value = saved["figures"][name] if name in saved["figures"] else saved["targets"][name]["value"]
        processor = saved["machine"].partition(",")[0]
        interpreter = saved.get("interpreter", OTHER_INTERPRETER)
        self._runs[benchmark][part] = _Run(saved["release"], processor, interpreter)
        return value if isinstance(value, list) else [value]

    def median(self, benchmark: str, part: str, name: str) -> float:
        return median(self.values(benchmark, part, name))

    def release(self, benchmark: str, part: str) -> str:
        """Return the release that a part measured."""
        return json.loads((self._directory / f"{benchmark}.json").read_text())[part]["release"]

    def origin(self) -> str:
        """Say on which release, machine and interpreter the values read so far were measured."""
        names: dict[_Run, list[str]] = defaultdict(list)
        for benchmark, parts in sorted(self._runs.items()):
            for run in set(parts.values()):
                own = [f"`{name}`" for name in _names_in(run, parts)]
                is_whole = len(set(parts.values())) == 1
                names[run].append(f"`{benchmark}`" if is_whole else f"`{benchmark}` ({', '.join(own)})")
        return " ".join(
            f"{listed(names[run])} measured spegel-gossip {run.release} "
            f"with {run.interpreter} (CPUs: {run.processor})."
            for run in sorted(names, key=lambda run: (_age(run.release), run))
        )


def _names_in(run: _Run, parts: dict[str, _Run]) -> Iterator[str]:
    """Name the parts of a run. A case stands for its parts if all of its contestants were in that run."""
    cases: dict[str, list[str]] = defaultdict(list)
    for part in sorted(parts):
        cases[part.partition("-")[0]].append(part)
    for case, members in cases.items():
        own = [part for part in members if parts[part] == run]
        yield from [case] if own == members else own


def _age(release: str) -> list[int]:
    return [int(number) for number in release.split(".")]


def listed(words: Iterable[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last
