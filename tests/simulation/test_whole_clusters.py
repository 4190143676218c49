"""Whole clusters against no mirror, on fixed seeds. `scripts/simulate SEED --shrink` explains a failure."""

import subprocess
import sys
from pathlib import Path

import pytest

from simulation.verdict import COSTLY, LATE, RULES

TESTS = Path(__file__).parents[1]

SLOW_LEASE_HOLDER = "198"
SEEDS = "1", "2", "3", "4", "7", "8", "9", "11", "13", "15", "24", "40", SLOW_LEASE_HOLDER
"""Seven series of mishaps, and rollouts that are healthy, pause, lose their holder or have a slow node."""


def simulate(*arguments):
    """Run in a process of its own, as `scripts/simulate` does, because replays need a fixed hash seed."""
    environment = {"PYTHONHASHSEED": "0", "PYTHONPATH": str(TESTS)}
    command = [sys.executable, "-m", "simulation", *arguments]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert not result.stderr
    return result.stdout


def broken_rules(output):
    """Return one line of a search's output for each rule that was broken."""
    lines = {line.split(": ")[1]: line for line in output.splitlines() if line.startswith("seed ")}
    return {rule: line for rule, line in lines.items() if rule in RULES}


def test_no_pull_breaks_a_rule():
    output = simulate(*SEEDS)

    assert broken_rules(output) == {}
    assert f"\n{len(SEEDS)} seeds" in output


@pytest.mark.slow
@pytest.mark.parametrize(("mutation", "rule"), [("leases", COSTLY), ("turns", COSTLY), ("rates", LATE)])
def test_the_fixed_seeds_catch_a_deliberate_bug(mutation, rule):
    assert rule in broken_rules(simulate("2", SLOW_LEASE_HOLDER, "--mutate", mutation))


def test_a_seed_replays_exactly_in_another_process():
    first, second = (simulate("9", "--verbose") for _ in range(2))

    assert "at the mirror: 200" in first
    assert first == second
