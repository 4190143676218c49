"""The build's downloads from a copy of conda-forge on loopback."""

import hashlib
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from imagebuild import BuildError, conda
from imagebuild.archives import Package

CONTENT = b"Python"
PYTHON = Package("amd64", "python", "3.15.1", "python-3.15.1-0.conda", hashlib.sha256(CONTENT).hexdigest())


@pytest.fixture
def file(tmp_path, monkeypatch):
    """The place of the locked package in the channel."""
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("CONDA_FORGE_MIRROR", f"http://127.0.0.1:{server.server_port}/")
        yield tmp_path / PYTHON.path
        server.shutdown()


def test_the_locked_file_comes_from_the_mirror(file):
    file.write_bytes(CONTENT)

    assert conda.download([PYTHON]) == {"python": CONTENT}


def test_a_changed_file_is_refused(file):
    file.write_bytes(b"changed")

    with pytest.raises(BuildError, match=r"does not match its hash in deploy/conda-packages\.txt"):
        conda.download([PYTHON])


def test_a_missing_file_is_named_with_the_remedy(file):
    with pytest.raises(BuildError, match=rf"does not have {file.name}.*CONDA_FORGE_MIRROR"):
        conda.download([PYTHON])
