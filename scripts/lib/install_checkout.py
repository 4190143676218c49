"""Installs the checkout into the virtual environment that runs this file, with the versions in locks/.

A locked version may have no wheel for a Python or a machine. That package then gets its newest wheel. If
the other locked versions rule that out, no version stays locked, and pip may build packages from source.
"""

from __future__ import annotations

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

LOCKS = Path("scripts/lib/locks")

_UNAVAILABLE = re.compile(r"(?:\(constraint\)|No matching distribution found for) ([\w.-]+)")
"""Matches a package that pip cannot find, or whose locked version it cannot use."""

Result = subprocess.CompletedProcess[str]

Install = Callable[[Path, list[str]], Result]
"""Runs `pip install`, given a file of constraints and further options."""


def pip(*arguments: str, **environment: str) -> Result:
    return subprocess.run(  # noqa: S603
        [sys.executable, "-m", "pip", "--disable-pip-version-check", *arguments],
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )


def install_dependencies(requirements: list[str], constraints: Path, options: list[str]) -> Result:
    # Most installed modules are never imported, and Python compiles the others on first use.
    return pip("install", "--no-compile", f"--constraint={constraints}", *options, *requirements)


def install_project(constraints: Path, options: list[str]) -> Result:
    # Only variables reach the build's own environment. pip has the second one since version 25.3.
    variables = {
        name: f"{os.environ.get(name, '')} {constraints.as_uri()}"
        for name in ("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT")
    }
    return pip("install", "--no-deps", *options, "--editable", ".", **variables)


def install_locked(install: Install, pins: list[str]) -> Result:
    """Run `install` with as many of the `NAME==VERSION` lines in `pins` as this machine can use."""
    upgrade = ["--upgrade", "--upgrade-strategy=eager"]
    with tempfile.TemporaryDirectory() as directory:
        constraints = Path(directory, "constraints.txt")
        options: list[str] = []
        while pins:
            constraints.write_text("\n".join(pins))
            result = install(constraints, ["--only-binary=:all:", *options])
            if result.returncode == 0:
                return result
            missing = {re.sub(r"[-_.]+", "-", name).lower() for name in _UNAVAILABLE.findall(result.stdout)}
            # pip reports an index that it cannot reach in the same words as a missing wheel.
            if not missing or any(pip("index", "versions", name).returncode for name in missing):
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
    # The build has a lock of its own, because the stubs' generator needs an older protobuf than the mirror.
    for install, lock in (
        (partial(install_dependencies, requirements), "venv.txt"),
        (install_project, "build.txt"),
    ):
        pins = [line for line in (LOCKS / lock).read_text().splitlines() if not line.startswith("#")]
        result = install_locked(install, pins if arguments.versions == "locked" else [])
        if result.returncode:
            sys.exit(result.stdout)


if __name__ == "__main__":
    main()
