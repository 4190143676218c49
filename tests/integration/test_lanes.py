"""`scripts/lib/lanes.sh`, with which `scripts/test` and CI run steps side by side."""

import re
import subprocess
from pathlib import Path

import pytest

from lab.process import WAIT_TIMEOUT

SCRIPT = Path(__file__).parents[2] / "scripts" / "test"


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs lines of shell. A step can wait for another at the pipe `$MEET`."""
    prologue = f'. "{SCRIPT.parent}/lib/common.sh"; . scripts/lib/lanes.sh; export MEET="{tmp_path}/pipe"'

    def run_lines(*lines):
        argv = ["sh", "-c", "\n".join([prologue, 'mkfifo "$MEET"', *lines]), str(SCRIPT)]
        return subprocess.run(argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)

    return run_lines


def printed(done):
    """Return the lines that the steps printed themselves, which are single words."""
    return re.findall(r"(?m)^\w+$", done.stdout)


def test_a_lane_runs_beside_a_step_and_its_output_follows_in_one_piece(run):
    done = run(
        """start_lane side 0 'echo side1' 'cat "$MEET"; echo side2'""",
        """step ': >"$MEET"; echo main'""",
        "join_lane side",
    )

    assert (done.returncode, printed(done)) == (0, ["main", "side1", "side2"])


def test_the_durations_list_the_steps_of_every_lane(run):
    done = run("start_lane side 0 ': side'", "step ': main'", "join_lane side", "print_durations")

    assert sorted(re.findall(r"(?m)^ +\d+ +\d+  : (\w+)$", done.stdout)) == ["main", "side"]


def test_a_lane_has_its_own_niceness(run):
    done = run("start_lane side 19 nice", "join_lane side")

    assert printed(done) == ["19"]


def test_a_failed_step_of_a_lane_ends_the_lane_and_fails_the_run(run):
    done = run("start_lane side 0 'echo cause; false' 'echo later'", "join_lane side", "echo passed")

    assert (done.returncode, printed(done)) == (1, ["cause"])


def test_a_failed_step_stops_the_lanes_and_waits_until_they_have_cleaned_up(run):
    done = run(
        """start_lane side 0 'trap "echo cleaned" TERM; (: >"$MEET"; exec sleep 600) & wait'""",
        """step 'cat "$MEET"; false'""",
        "echo passed",
    )

    assert (done.returncode, printed(done)) == (1, ["cleaned"])


def test_a_lane_that_is_never_joined_fails_the_run(run):
    assert run("start_lane side 0 true").returncode == 1
