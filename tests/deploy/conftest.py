"""Fixtures that run promtool and the helm from scripts/make helm, and render the chart."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.absent import not_run

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy" / "chart"
KUBERNETES = "1.34.1"

Objects = list[dict[str, Any]]
Render = Callable[..., Objects]


@pytest.fixture(scope="session")
def helm() -> Callable[..., subprocess.CompletedProcess[str]]:
    """Run helm with some arguments."""
    found = sorted(ROOT.glob(".tools/helm3-*/helm"))
    if not found:
        not_run("helm is not here: scripts/make helm")

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        argv = [str(found[-1]), *arguments]
        return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60, cwd=ROOT)

    return run


@pytest.fixture(scope="session")
def render(helm: Callable[..., subprocess.CompletedProcess[str]]) -> Render:
    """Return the objects of a release called `mirror` in the namespace `images`.

    Unless it is `plain`, the chart is told the cluster's kinds, as Helm, Flux and Argo CD do.
    """

    def run(*arguments: str, key: str | None = "the-key", plain: bool = False) -> Objects:
        given = [] if key is None else ["--set", f"cluster.key.existingSecret={key}"]
        settings = [*given, *([] if plain else ["--api-versions=v1/Pod"]), *arguments]
        where = ["--namespace", "images", "--kube-version", KUBERNETES]
        done = helm("template", "mirror", str(CHART), *where, *settings)
        if done.returncode != 0:
            raise ValueError(done.stderr)
        return [resource for resource in yaml.safe_load_all(done.stdout) if resource is not None]

    return run


@pytest.fixture(scope="session")
def promtool() -> Callable[..., subprocess.CompletedProcess[str]]:
    """Run promtool with some arguments."""
    program = shutil.which("promtool")
    if program is None:
        not_run("promtool is not here: apt-get install prometheus")

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(program), *arguments], capture_output=True, text=True, check=False, timeout=60
        )

    return run
