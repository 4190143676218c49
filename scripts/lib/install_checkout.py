"""Installs the checkout into the virtual environment that runs this file, with the locked versions.

A locked version may have no wheel for a Python or a machine. That package then gets its newest wheel. If
the other locked versions rule that out, no version stays locked, and pip may build packages from source.

Any other failure unlocks nothing, because it may pass. The user then decides with PACKAGE_VERSIONS.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path

LOCK = Path("scripts/lib/venv-requirements.txt")

_UNAVAILABLE = re.compile(r"(?:\(constraint\)|No matching distribution found for) ([\w.-]+)")
"""Matches a package that pip cannot find, or whose locked version it cannot use."""

_OFFERED = re.compile(
    r"(?:Found link|Skipping link|Link requires) ?.*?/([\w.-]+?)-\d[^/\s]*\.(?:whl|tar\.gz)"
)
"""Matches a package of which an index lists a file, usable or not."""

_NOT_FETCHED = re.compile(r"Could not fetch URL \S+ (?!404 )")
"""Matches a page of an index that has failed. An index responds with 404 for a package that it lacks."""

_OFFER_NEWEST = (
    "If your package index refuses a locked version, run `export PACKAGE_VERSIONS=newest` and try again. "
    "Every package then gets its newest version, with which the project may not have been tested."
)

Result = subprocess.CompletedProcess[str]

Install = Callable[..., Result]
"""Runs `pip install`, given a file of constraints, further options, and variables as keywords."""


def pip(*arguments: str, **environment: str) -> Result:
    return subprocess.run(  # noqa: S603
        [sys.executable, "-m", "pip", "--disable-pip-version-check", *arguments],
        # The output is shown only after a failure, which a quiet pip might not explain.
        env=os.environ | {"PIP_QUIET": "0"} | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )


def install_dependencies(
    requirements: list[str], constraints: Path, options: list[str], **environment: str
) -> Result:
    # Most installed modules are never imported, and Python compiles the others on first use.
    return pip(
        "install", "--no-compile", f"--constraint={constraints}", *options, *requirements, **environment
    )


def install_project(constraints: Path, options: list[str], **environment: str) -> Result:
    # Only variables reach the build's own environment. pip has the second one since version 25.3.
    variables = {
        name: f"{os.environ.get(name, '')} {constraints.as_uri()}"
        for name in ("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT")
    }
    return pip("install", "--no-deps", *options, "--editable", ".", **variables, **environment)


def install_locked(install: Install, pins: list[str]) -> Result:
    """Run `install` with as many of the `NAME==VERSION` lines in `pins` as this machine can use."""
    upgrade = ["--upgrade", "--upgrade-strategy=eager"]
    with tempfile.TemporaryDirectory() as directory:
        constraints = Path(directory, "constraints.txt")
        options: list[str] = []
        while pins:
            constraints.write_text("\n".join(pins))
            attempt = partial(install, constraints, ["--only-binary=:all:", *options])
            result, missing = find_missing(attempt)
            if not missing:
                return result
            unusable = missing & {package_of(pin) for pin in pins}
            if not unusable:
                say("the other locked versions do not fit either, so every package gets its newest version")
                break
            for name in sorted(unusable):
                say(f"the locked version of {name} has no usable wheel here, so it gets its newest version")
            pins = [pin for pin in pins if package_of(pin) not in unusable]
            options = upgrade
        constraints.write_text("")
        return install(constraints, ["--prefer-binary", *upgrade])


def find_missing(attempt: Callable[..., Result]) -> tuple[Result, set[str]]:
    """Run `attempt`, and return its result with the packages for which it certainly lacks a wheel."""
    if (result := attempt()).returncode == 0:
        return result, set()
    # Only pip's log tells a missing wheel from a failing index, and no setting shortens it. It is slow to
    # write, so the first attempt has none.
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "pip.log")
        log.touch()
        if (again := attempt(PIP_LOG=str(log))).returncode == 0:
            return again, set()
        return result, missing_in(log.read_text(encoding="utf-8", errors="replace"))


def missing_in(log: str) -> set[str]:
    """Return the packages that pip could not use, if every index has responded and each has some file."""
    missing = set(map(normalize, _UNAVAILABLE.findall(log.partition("ERROR: ")[2])))
    offered = set(map(normalize, _OFFERED.findall(log)))
    return missing if missing <= offered and not _NOT_FETCHED.search(log) else set()


def normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def package_of(pin: str) -> str:
    return pin.partition("==")[0]


def say(message: str) -> None:
    sys.stderr.write(f"note: {message}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("purpose", choices=["run", "dev"], help="dev adds the development tools")
    parser.add_argument("versions", choices=["locked", "newest"])
    arguments = parser.parse_args()
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = project["dependencies"]
    if arguments.purpose == "dev":
        requirements += project["optional-dependencies"]["dev"]
    pins = [line for line in LOCK.read_text().splitlines() if not line.startswith("#")]
    for install in (partial(install_dependencies, requirements), install_project):
        result = install_locked(install, pins if arguments.versions == "locked" else [])
        if result.returncode:
            sys.exit(result.stdout + (_OFFER_NEWEST if arguments.versions == "locked" else ""))


if __name__ == "__main__":
    main()
