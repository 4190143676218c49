"""A user without root builds the arm64 image, which then serves its own blobs under emulation."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from image.programs import IMPORT_EVERYTHING, PYTHON, ROOT
from kubelab.archives import read_archive
from lab.absent import not_run
from lab.ports import free_port
from lab.process import BASE_PYTHON, Process, run, wait_until
from lab.urls import read_url

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1800)]

NOBODY = 65534


@pytest.fixture
def archive():
    with tempfile.TemporaryDirectory(suffix=" home") as home:
        checkout = Path(home, "checkout")
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "dist", "__pycache__"))
        run("chown", "-R", f"{NOBODY}:{NOBODY}", home)
        environment = {**os.environ, "HOME": home, "PATH": os.defpath, "PYTHON": BASE_PYTHON}
        user = {"user": NOBODY, "group": NOBODY, "extra_groups": [], "umask": 0o077}
        subprocess.run(["scripts/image", "arm64"], cwd=checkout, env=environment, check=True, **user)
        yield next(checkout.glob("dist/*-arm64.tar"))


def test_an_ordinary_user_builds_an_arm64_image_that_runs(archive, tmp_path, request):
    root, port = tmp_path / "root", free_port()
    (root / "images").mkdir(parents=True)
    emulator = shutil.which("qemu-aarch64-static") or not_run(
        "QEMU is not here: apt-get install qemu-user-static"
    )
    shutil.copy(emulator, root / "qemu")
    _, *layers = read_archive(archive).blobs
    for layer in layers:
        subprocess.run(["tar", "-xzC", root], input=layer.head, check=True)
    run("tar", "-xf", str(archive), "-C", str(root / "images"))
    python = ["chroot", "--userspec=65532:65532", str(root), "/qemu", PYTHON, "-I"]

    run(*python, "-c", IMPORT_EVERYTHING, timeout=600)
    serve = ["/usr/local/bin/spegel-gossip", "serve", "/images", f"--listen=127.0.0.1:{port}"]
    request.addfinalizer(Process([*python, *serve], log=tmp_path / "log").stop)

    def serves_a_layer():
        url = f"http://127.0.0.1:{port}/v2/spegel-gossip/spegel-gossip/blobs/{layers[0].digest}"
        try:
            return read_url(url) == layers[0].head
        except OSError:
            return False

    wait_until(serves_a_layer, what="the image to serve a layer", timeout=300, logs=[tmp_path / "log"])
