"""A leak fails the test that caused it, and no other."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

TESTS = """
import socket
import pytest

def leak(value):
    cycle = [value]
    cycle.append(cycle)
    return cycle

@pytest.fixture
def unclosed(): return leak(socket.socket())

def test_socket(): leak(socket.socket())
def test_after_socket(): ...

def test_fixture(unclosed): ...
def test_after_fixture(): ...

def test_failure():
    held = leak(socket.socket())
    assert False
def test_after_failure(): ...

def test_coroutine():
    async def never_awaited(): ...
    leak(never_awaited())
def test_after_coroutine(): ...
"""


def test_a_leak_in_a_reference_cycle_fails_its_own_test(tmp_path):
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-rE"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    blamed = [line.split()[1] for line in done.stdout.splitlines() if line.startswith("ERROR ")]
    assert blamed == [f"test_it.py::test_{name}" for name in ("socket", "fixture", "failure", "coroutine")]
