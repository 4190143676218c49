"""The locks of `.venv`, and `scripts/lib/install_checkout.py`, which installs them."""

import os
import re
import runpy
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["project"]["classifiers"]))
SCRIPT = runpy.run_path(str(ROOT / "scripts/lib/install_checkout.py"))


def applies(requirement, python):
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    return requirement.marker is None or requirement.marker.evaluate(environment)


def locked(path, python):
    pins = map(Requirement, re.findall(r"^\w[^\\\n]*", (ROOT / path).read_text(), re.MULTILINE))
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in pins if applies(pin, python)}


@pytest.mark.parametrize("python", PYTHONS)
def test_the_runtime_has_the_images_versions(python):
    image = locked("deploy/requirements.txt", python)

    assert image
    assert image.items() <= locked("scripts/lib/locks/venv.txt", python).items()


@pytest.mark.parametrize("python", PYTHONS)
def test_each_declared_package_is_locked_within_its_range(python):
    project = PROJECT["project"]
    for lock, declared in (
        ("venv.txt", project["dependencies"] + project["optional-dependencies"]["dev"]),
        ("build.txt", PROJECT["build-system"]["requires"]),
    ):
        versions = locked(f"scripts/lib/locks/{lock}", python)
        for wanted in map(Requirement, declared):
            if applies(wanted, python):
                version = versions.get(canonicalize_name(wanted.name), "0")
                assert version in wanted.specifier, f"{wanted} is not in {lock}: run scripts/make locks"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return pip's result for the package `app`, from a directory that stands for the index."""
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    settings = {"CONFIG_FILE": os.devnull, "NO_INDEX": "1", "FIND_LINKS": str(tmp_path), "DRY_RUN": "1"}
    for name, value in settings.items():
        monkeypatch.setenv(f"PIP_{name}", value)

    def run(wheels, pins):
        for wheel, requirement in wheels.items():
            name, version = wheel.split("-")
            metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
            with zipfile.ZipFile(tmp_path / f"{wheel}-py3-none-any.whl", "w") as archive:
                archive.writestr(f"{wheel}.dist-info/WHEEL", "Wheel-Version: 1.0\n")
                archive.writestr(
                    f"{wheel}.dist-info/METADATA",
                    metadata + (requirement and f"Requires-Dist: {requirement}\n"),
                )
        return SCRIPT["install_locked"](lambda *rest: SCRIPT["install_dependencies"](["app"], *rest), pins)

    return run


def test_only_a_package_without_its_locked_wheel_gets_the_newest_version(install, capsys):
    wheels = {"app-1": "native_part", "app-2": "native_part", "native_part-2": "", "native_part-3": ""}

    result = install(wheels, ["app==1", "native-part==1"])

    assert "Would install app-1 native_part-3" in result.stdout
    assert "native-part has no usable wheel" in capsys.readouterr().err


@pytest.mark.matrix
def test_no_version_stays_locked_if_the_others_need_the_missing_wheel(install, capsys):
    result = install({"app-1": "core==1", "app-2": "core==2", "core-2": ""}, ["app==1", "core==1"])

    assert "Would install app-2 core-2" in result.stdout
    assert "every package gets its newest version" in capsys.readouterr().err


@pytest.mark.matrix
def test_an_index_without_any_version_is_a_failure_and_unlocks_nothing(install, capsys):
    assert install({}, ["app==1"]).returncode != 0
    assert capsys.readouterr().err == ""
