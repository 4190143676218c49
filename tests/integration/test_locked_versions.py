"""The lock of `.venv`, and `scripts/lib/install_checkout.py`, which installs it."""

import io
import os
import runpy
import subprocess
import sys
import threading
import tomllib
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from lab.built import locked

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SCRIPT = runpy.run_path(str(ROOT / "scripts/lib/install_checkout.py"))


def test_the_runtime_has_the_images_versions():
    image = locked("deploy/requirements.txt")

    assert image
    assert image.items() <= locked(SCRIPT["LOCK"]).items()


def test_each_declared_package_is_locked_within_its_range():
    project, versions = PROJECT["project"], locked(SCRIPT["LOCK"])
    declared = project["dependencies"] + project["optional-dependencies"]["dev"]

    for wanted in map(Requirement, declared + PROJECT["build-system"]["requires"]):
        version = versions.get(canonicalize_name(wanted.name), "0")
        assert version in wanted.specifier, f"{wanted} is not locked: run scripts/make locks"


class Index(BaseHTTPRequestHandler):
    """Serves `server.wheels`, unless `server.refuse` returns a status for the path."""

    def do_GET(self):
        status, body = 404, b""
        package, _, file = self.path.removeprefix("/simple/").partition("/")
        wheels = [one for one in self.server.wheels if canonicalize_name(one.split("-")[0]) == package]
        if refusal := self.server.refuse(self.path):
            status = refusal
        elif file:
            wheel = file.removesuffix("-py3-none-any.whl")
            status, body = 200, wheel_of(wheel, self.server.wheels[wheel])
        elif wheels:
            status, body = 200, "".join(f'<a href="{one}-py3-none-any.whl"></a>' for one in wheels).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/zip" if file else "text/html")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def wheel_of(wheel, requirement):
    name, version = wheel.split("-")
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr(f"{wheel}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{wheel}.dist-info/RECORD", "")
        archive.writestr(
            f"{wheel}.dist-info/METADATA", metadata + (requirement and f"Requires-Dist: {requirement}\n")
        )
    return packed.getvalue()


@pytest.fixture
def index(monkeypatch):
    """An index on loopback, which is the only one that pip knows. pip installs nothing."""
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    with ThreadingHTTPServer(("127.0.0.1", 0), Index) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.wheels, server.refuse = {}, lambda _path: None
        settings = {"CONFIG_FILE": os.devnull, "INDEX_URL": f"{server.url}/simple", "RETRIES": "0"}
        for name, value in (settings | {"DRY_RUN": "1", "NO_CACHE_DIR": "1"}).items():
            monkeypatch.setenv(f"PIP_{name}", value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def install(*pins):
    """Return pip's result for the package `app`."""

    def install_app(*arguments, **environment):
        return SCRIPT["install_dependencies"](["app"], *arguments, **environment)

    return SCRIPT["install_locked"](install_app, list(pins))


@pytest.mark.parametrize("quiet", ["3", pytest.param("0", marks=pytest.mark.matrix)])
def test_only_a_package_without_its_locked_wheel_gets_the_newest_version(index, monkeypatch, capsys, quiet):
    index.wheels = {"app-1": "native_part", "app-2": "native_part", "native_part-2": "", "native_part-3": ""}
    monkeypatch.setenv("PIP_QUIET", quiet)

    result = install("app==1", "native-part==1")

    assert "Would install app-1 native_part-3" in result.stdout
    assert "native-part has no usable wheel" in capsys.readouterr().err


@pytest.mark.matrix
@pytest.mark.parametrize("setting", ["PIP_QUIET=1", "PIP_VERBOSE=2", "PIP_LOG=pip.log"])
def test_no_setting_hides_that_the_build_lacks_a_locked_wheel(index, tmp_path, monkeypatch, capsys, setting):
    """pip runs a second pip for the build's packages, and may not show its output."""
    index.wheels = {"tool-2": ""}
    monkeypatch.setenv(*setting.split("="))
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text('[build-system]\nrequires = ["tool"]\nbuild-backend = "absent"')

    result = SCRIPT["install_locked"](SCRIPT["install_project"], ["tool==1"])

    assert "tool has no usable wheel" in capsys.readouterr().err
    assert "absent" in result.stdout


@pytest.mark.matrix
def test_no_version_stays_locked_if_the_others_need_the_missing_wheel(index, capsys):
    index.wheels = {"app-1": "core==1", "app-2": "core==2", "core-2": ""}

    assert "Would install app-2 core-2" in install("app==1", "core==1").stdout
    assert "every package gets its newest version" in capsys.readouterr().err


@pytest.mark.matrix
@pytest.mark.parametrize("status", [404, 503])
@pytest.mark.parametrize("failures", [1, 2])
def test_a_passing_failure_of_the_index_unlocks_nothing(index, capsys, status, failures):
    index.wheels = {"app-1": "", "app-2": ""}
    statuses = iter([status] * failures)
    index.refuse = lambda _path: next(statuses, None)

    assert "app-2" not in install("app==1").stdout
    assert capsys.readouterr().err == ""


@pytest.mark.matrix
@pytest.mark.parametrize(("status", "is_unlocked"), [(503, False), (404, True)])
def test_a_second_index_must_have_responded_too(index, monkeypatch, status, is_unlocked):
    index.wheels = {"app-2": ""}
    index.refuse = lambda path: status if path.startswith("/second/") else None
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", f"{index.url}/second")

    assert ("Would install app-2" in install("app==1").stdout) is is_unlocked


@pytest.mark.matrix
def test_a_refused_file_ends_with_the_way_to_the_newest_versions(index, tmp_path):
    index.wheels = {"app-1": "", "app-2": ""}
    index.refuse = lambda path: 403 if "/app-1-" in path else None
    (tmp_path / "pyproject.toml").write_text('[project]\ndependencies = ["app"]')
    (tmp_path / SCRIPT["LOCK"]).parent.mkdir(parents=True)
    (tmp_path / SCRIPT["LOCK"]).write_text("app==1")

    argv = [sys.executable, ROOT / "scripts/lib/install_checkout.py", "run", "locked"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert "403" in done.stderr
    assert "PACKAGE_VERSIONS=newest" in done.stderr
    assert "Would install app-2" in install().stdout
