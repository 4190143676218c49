"""Whole clusters against no mirror, on fixed seeds. `scripts/simulate SEED --shrink` explains a failure."""

import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).parents[1]

SEEDS = "1-16"

KNOWN_FAILURES = set()
"""The kinds of failure that these seeds still show, as `scripts/simulate` prints them."""


def simulate(*arguments):
    """Run in a process of its own, as `scripts/simulate` does, because replays need a fixed hash seed."""
    environment = {"PYTHONHASHSEED": "0", "PYTHONPATH": str(TESTS)}
    command = [sys.executable, "-m", "simulation", *arguments]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert not result.stderr
    return result.stdout


def test_no_pull_breaks_a_rule():
    lines = simulate(SEEDS).splitlines()

    failures = [line for line in lines if line.startswith("seed ")]
    assert [line for line in failures if ": ".join(line.split(": ")[1:3]) not in KNOWN_FAILURES] == []
    assert any(line.startswith("16 seeds") for line in lines)


def test_a_seed_replays_exactly_in_another_process():
    first, second = (simulate("4", "--verbose") for _ in range(2))

    assert "at the mirror: 200" in first
    assert first == second
