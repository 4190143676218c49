"""`scripts/lib/named_steps.sh`, and the steps of `scripts/test all`."""

import re
import subprocess
from pathlib import Path

import pytest

from lab.containerd import SUPPORTED

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "scripts" / "test"

STEPS = """
. scripts/lib/common.sh
. scripts/lib/named_steps.sh
define_step broken 'echo cause' false 'echo unreached'
define_step working 'echo done'
select_steps "$@"
run_steps
"""


def run(*names):
    """Return the exit code, the words that the steps printed, and the rows of the table."""
    argv = ["sh", "-c", STEPS, SCRIPT, *names]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    rows = re.findall(r"(?m)^(\w+) +(\w+) +\d+$", done.stdout)
    return done.returncode, re.findall(r"(?m)^\w+$", done.stdout), rows


def test_a_failure_ends_its_step_and_fails_the_run_after_the_other_steps():
    assert run() == (1, ["cause", "done"], [("broken", "FAILED"), ("working", "passed")])


def test_a_step_runs_alone():
    assert run("working") == (0, ["done"], [("working", "passed")])


def test_an_unknown_name_is_refused_before_any_step_runs():
    assert run("working", "misspelled") == (1, [], [])


@pytest.mark.parametrize("suite", ["e2e", "herds"])
def test_the_release_test_has_a_step_for_each_supported_containerd(suite):
    listed = subprocess.check_output(["sh", SCRIPT, "all", "--list"], text=True)

    assert tuple(re.findall(rf"(?m)^{suite}-(.+)", listed)) == SUPPORTED
