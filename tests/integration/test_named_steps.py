"""`scripts/lib/named_steps.sh`, and the steps of `scripts/test all` and `scripts/test release`."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from lab.absent import not_run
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


RECORDED_STEPS = """
. scripts/lib/common.sh
. scripts/lib/named_steps.sh
define_step first 'echo first'
define_step second 'echo second' "$SECOND"
define_step third 'echo third'
resume_steps "$@"
"""


class Clone:
    """A repository with three recorded steps."""

    def __init__(self, path):
        self.path = path
        for name in ("scripts/lib/common.sh", "scripts/lib/named_steps.sh", ".gitignore"):
            (path / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, path / name)
        self.shell("git init")
        self.commit("code.py")

    def shell(self, script, *arguments, **variables):
        environment = {"PATH": os.environ["PATH"], **variables}
        argv = ["sh", "-c", script, "scripts/test", *arguments]
        return subprocess.run(
            argv, cwd=self.path, env=environment, capture_output=True, text=True, check=False
        )

    def commit(self, name):
        (self.path / name).parent.mkdir(exist_ok=True)
        (self.path / name).write_text("text")
        self.shell(
            "git add . && git -c user.name=a -c user.email=a@example.com commit -m a"
        ).check_returncode()

    def run(self, *names, second="true"):
        """Return the exit code, the steps that ran, and whether the commit has passed them all."""
        done = self.shell(RECORDED_STEPS, *names, SECOND=second)
        return done.returncode, re.findall(r"(?m)^\w+$", done.stdout), "every step has passed" in done.stdout


@pytest.fixture
def clone(tmp_path):
    if not shutil.which("git"):
        not_run("Git is not installed")
    return Clone(tmp_path)


def test_a_second_run_repeats_only_the_failed_step_and_the_record_keeps_both_results(clone):
    assert clone.run(second="false") == (1, ["first", "second", "third"], False)
    assert clone.run() == (0, ["second"], True)
    assert clone.run() == (0, [], True)

    (record,) = (clone.path / "build/checks").iterdir()
    assert re.findall(r"(?m)^second +(\w+) +\d+$", record.read_text()) == ["FAILED", "passed"]


@pytest.mark.parametrize("signal", ["TERM", "KILL"])
def test_an_interrupted_run_continues_with_the_step_that_was_running(clone, signal):
    code, ran, _ = clone.run(second=f"kill -s {signal} $PPID")

    assert (code != 0, ran) == (True, ["first", "second"])
    assert clone.run() == (0, ["second", "third"], True)


def test_a_named_step_always_runs_and_its_latest_result_counts(clone):
    assert clone.run("second") == (0, ["second"], False)
    assert clone.run("second", second="false") == (1, ["second"], False)
    assert clone.run() == (0, ["first", "second", "third"], True)


@pytest.mark.parametrize(
    ("name", "is_kept"),
    [("README.md", True), ("tests/README.md", True), ("docs/a.png", True), ("tests/a.py", False)],
)
def test_only_a_commit_of_documents_keeps_the_record(clone, name, is_kept):
    clone.run()
    clone.commit(name)

    assert clone.run() == (0, [] if is_kept else ["first", "second", "third"], True)


@pytest.mark.parametrize("name", ["code.py", "new.py"])
def test_uncommitted_code_is_refused(clone, name):
    (clone.path / name).write_text("changed")

    assert clone.run() == (1, [], False)


def test_a_step_is_not_recorded_if_the_code_changes_meanwhile(clone):
    assert clone.run(second="echo changed >code.py") == (1, ["first", "second"], False)

    clone.shell("git checkout code.py")
    assert clone.run() == (0, ["second", "third"], True)


def list_steps(suite):
    return subprocess.check_output(["sh", SCRIPT, suite, "--list"], text=True)


@pytest.mark.parametrize("suite", ["all", "release"])
def test_each_containerd_between_the_oldest_and_the_newest_has_a_step(suite):
    assert tuple(re.findall(r"(?m)^containerd-(\d.+)", list_steps(suite))) == SUPPORTED[1:-1]


def test_a_suite_in_parts_has_a_step_for_each_part():
    assert re.findall(r"--part (\S+)", list_steps("release")) == ["1/3", "2/3", "3/3"]


def test_the_parts_of_a_selection_have_each_case_once(tmp_path):
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text("def test_one(): ...\ndef test_two(): ...\n")

    def collect(part):
        argv = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--part", part]
        return re.findall(r"test_(\w)\.py::", subprocess.check_output(argv, cwd=tmp_path, text=True))

    assert [collect("1/2"), collect("2/2")] == [[*"aacc"], [*"bb"]]


@pytest.mark.parametrize(
    ("event", "reference", "runs_all"),
    [
        ("push", "branch", False),
        ("pull_request", "branch", False),
        ("schedule", "branch", True),
        ("push", "tag", True),
    ],
)
def test_the_workflow_gives_each_step_of_all_a_job_except_for_a_change(event, reference, runs_all):
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    *choice, _output = workflow["jobs"]["plan"]["steps"][-1]["run"].splitlines()
    variables = {"PATH": os.environ["PATH"], "GITHUB_EVENT_NAME": event, "GITHUB_REF_TYPE": reference}

    argv = ["sh", "-ec", "\n".join([*choice, 'echo "$commands"'])]
    commands = subprocess.check_output(argv, cwd=ROOT, env=variables, text=True).splitlines()

    every_step = [f"scripts/test all {name}" for name in re.findall(r"(?m)^\S+", list_steps("all"))]
    assert commands == (every_step if runs_all else [".ci/run"])
