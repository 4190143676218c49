"""Flags, progress output and result files shared by all benchmarks.

A benchmark consists of named parts. Each part is saved as soon as it ends, with its release, machine and
interpreter. A target is a limit that guards against a regression. A missed target changes the exit status
only with `--strict`, because the cause may be a slow machine.
"""

import argparse
import json
import os
import platform
import re
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from fnmatch import fnmatchcase
from multiprocessing import get_context
from pathlib import Path
from statistics import median

from spegel_gossip.version import __version__

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"

NOISE = 1.05
"""The ratio to the checkout at $BEFORE up to which a figure counts as no worse."""

type Figure = float | str | list[float]
type Samples = dict[str, list[float]]
"""One value per round, by the name of the figure."""


@dataclass(frozen=True)
class Target:
    """A measured value and the limit that it should meet."""

    value: float
    limit: str
    ok: bool


@dataclass
class Bench:
    """One run of one benchmark."""

    path: Path | None
    """The result file, or None to save nothing."""

    commit: str
    seed: int = 1
    is_short: bool = False
    only: str = ""
    rounds: int = 3
    """How many times to repeat a timed measurement."""

    failed_parts: list[str] = field(default_factory=list)
    missed_targets: dict[str, list[str]] = field(default_factory=dict)
    """The targets that each part missed in its latest result."""

    finished_parts: list[str] = field(default_factory=list)
    _figures: dict[str, Figure] = field(default_factory=dict)
    _targets: dict[str, Target] = field(default_factory=dict)
    _started_at: float = field(default_factory=time.monotonic)

    def wants(self, part: str) -> bool:
        """Return whether `--only` selects the part. `cold` and `*-ours` both select `cold-ours`."""
        return any(fnmatchcase(f"{part}-", f"{pattern}-*") for pattern in (self.only or "*").split(","))

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        """Save the figures and targets recorded in the block, replacing the part's earlier result.

        If the block raises, the error is printed, the earlier result is kept, and the run continues.
        """
        self._figures, self._targets = {}, {}
        self.progress(name)
        try:
            yield
        except Exception:  # noqa: BLE001 - reported in the exit status
            self.report_failure(name)
            return
        self.finished_parts.append(name)
        self.missed_targets[name] = [key for key, target in self._targets.items() if not target.ok]
        if self.path is not None:
            self._save(self.path, name)

    def run_part(self, name: str, measure: Callable[..., None], *arguments: object) -> None:
        """Call `measure(bench, *arguments)` as a part, if that part is selected."""
        if self.wants(name):
            with self.part(name):
                measure(self, *arguments)

    def report_failure(self, part: str) -> None:
        """Print the exception being handled, and mark the part as failed."""
        traceback.print_exc()
        self.failed_parts.append(part)

    def progress(self, text: str) -> None:
        """Print a line with the elapsed time."""
        print(f"[{time.monotonic() - self._started_at:6.1f} s] {text}", flush=True)

    def figure(self, name: str, value: Figure) -> None:
        """Record a measurement. A list has one value per round."""
        if isinstance(value, list):
            value = [round(sample, 3) for sample in value]
        self._figures[name] = round(value, 3) if isinstance(value, float) else value
        self.progress(f"  {name}: {self._figures[name]}")

    def no_worse_than_before(self, name: str, ours: Samples, before: Samples) -> None:
        """Record a target for a figure's median, relative to that of the checkout at $BEFORE."""
        self.at_most(f"{name}, relative to before", median(ours[name]) / median(before[name]), NOISE)

    def at_most(self, name: str, value: float, limit: float) -> None:
        """Record a target with an upper limit."""
        self._target(name, Target(round(value, 3), f"<= {limit:g}", value <= limit))

    def at_least(self, name: str, value: float, limit: float) -> None:
        """Record a target with a lower limit."""
        self._target(name, Target(round(value, 3), f">= {limit:g}", value >= limit))

    def _target(self, name: str, target: Target) -> None:
        self._targets[name], verdict = target, "" if target.ok else ", MISSED"
        self.progress(f"  {name}: {target.value:g} (target {target.limit}{verdict})")

    def _save(self, path: Path, part: str) -> None:
        parts = json.loads(path.read_text()) if path.exists() else {}
        parts[part] = {
            "release": __version__,
            "commit": self.commit,
            "machine": machine(),
            "interpreter": f"conda-forge's Python {platform.python_version()}",
            "load": round(os.getloadavg()[0], 1),
            "seed": self.seed,
            "figures": self._figures,
            "targets": {name: asdict(target) for name, target in self._targets.items()},
        }
        path.write_text(json.dumps(dict(sorted(parts.items())), indent=2, ensure_ascii=False) + "\n")


def run(name: str, description: str, measure: Callable[[Bench], None]) -> None:
    """Parse the command line, run the benchmark, and exit."""
    parser = argparse.ArgumentParser(prog=f"scripts/bench {name}", description=description)
    parser.add_argument("--seed", type=int, default=1, help="seed for images and simulations")
    parser.add_argument(
        "--rounds", type=int, choices=range(1, 10), default=3, help="repetitions of each timing"
    )
    parser.add_argument("--short", action="store_true", help="smoke test at a small size; saves nothing")
    parser.add_argument("--no-save", action="store_true", help="leave the result file unchanged")
    parser.add_argument("--strict", action="store_true", help="exit with 1 if a target is missed")
    parser.add_argument("--only", default="", metavar="PARTS", help="comma-separated names or glob patterns")
    flags = parser.parse_args()
    path = None if flags.short or flags.no_save else RESULTS / f"{name}.json"
    if path is not None and not is_images_python(sys.version):
        parser.error(
            f"a result can be saved only with the container image's Python, and {sys.executable} is another "
            f"build. Run `scripts/bench {name}`, which installs that Python, or add --no-save."
        )
    rounds = 1 if flags.short else flags.rounds
    bench = Bench(path, product_commit(ROOT), flags.seed, flags.short, flags.only, rounds)
    measure(bench)
    missed = [f"{part}: {key}" for part, keys in bench.missed_targets.items() for key in keys]
    for target in missed:
        bench.progress(f"missed target: {target}")
    if bench.failed_parts:
        sys.exit(f"failed parts: {', '.join(bench.failed_parts)}")
    if not bench.finished_parts:
        parser.error(f"no part matches {flags.only!r}; see --help for the part names")
    sys.exit(1 if flags.strict and missed else 0)


def machine() -> str:
    """Describe this machine's CPU, memory, kernel and Python version."""
    model = next(
        (
            line.partition(":")[2].strip()
            for line in Path("/proc/cpuinfo").read_text().splitlines()
            if line.startswith("model name")
        ),
        platform.machine(),
    )
    gibibytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 30
    software = f"Linux {platform.release()}, Python {platform.python_version()}"
    return f"{os.cpu_count()} x {model}, {gibibytes} GiB, {software}"


def is_images_python(version: str) -> bool:
    """Return whether a `sys.version` is that of the container image's build, which has optimisations."""
    lock = (ROOT / "deploy" / "conda-packages.txt").read_text()
    locked = re.search(r"^\w+ python (\S+)", lock, re.MULTILINE)[1]
    return version.startswith(f"{locked} | packaged by conda-forge")


def time_bound(seconds_with_no_mirror: float) -> float:
    """Return the longest time that the mirror aims to let a pull take."""
    return round(2 * seconds_with_no_mirror + 3, 1)


def side_by_side(labs: int) -> ProcessPoolExecutor:
    """Return a pool for labs that mostly wait. $LABS overrides how many of them run at once."""
    return ProcessPoolExecutor(int(os.environ.get("LABS", labs)), get_context("fork"))


def product_commit(checkout: Path | str) -> str:
    """Return the last commit that changed the product, with `+` if there are uncommitted changes."""
    if (exported := Path(checkout, ".commit")).exists():  # from scripts/make previous
        return exported.read_text().strip()

    def git(*arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=checkout, capture_output=True, text=True, check=True
        ).stdout

    changed = git("status", "--porcelain", "--untracked-files=no", "spegel_gossip").strip()
    return git("log", "-1", "--format=%h", "--", "spegel_gossip").strip() + ("+" if changed else "")
