"""Reads the saved results, and keeps track of the runs that they came from."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness import RESULTS, Target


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
        saved = json.loads(path.read_text()).get(part) if path.exists() else None
        if saved is None or name not in saved["figures"] | saved["targets"]:
            raise NotSavedError(f"The part `{part}` has no saved result. Run `scripts/bench {benchmark}`.")
        value = saved["figures"][name] if name in saved["figures"] else saved["targets"][name]["value"]
        processor = saved["machine"].partition(",")[0]
        self._runs[benchmark][part] = _Run(saved["release"], processor, saved["interpreter"])
        return value if isinstance(value, list) else [value]

    def median(self, benchmark: str, part: str, name: str) -> float:
        return median(self.values(benchmark, part, name))

    def missed_targets(self) -> Iterator[tuple[str, str, str, Target]]:
        """Yield the benchmark, the part and the name of each missed target, and the target."""
        for path in sorted(self._directory.glob("*.json")):
            for part, saved in json.loads(path.read_text()).items():
                for name, target in saved["targets"].items():
                    if not target["ok"]:
                        yield path.stem, part, name, Target(**target)

    def releases(self) -> list[str]:
        """Return the releases on which the values read so far were measured."""
        return sorted({run.release for parts in self._runs.values() for run in parts.values()}, key=_age)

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
