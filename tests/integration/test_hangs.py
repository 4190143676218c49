"""A test that hangs fails, and the run still ends."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from lab.process import WAIT_TIMEOUT

TESTS = """
import threading
import conftest
import pytest

conftest.EXIT_TIMEOUT = 0.1
brief = pytest.mark.timeout(0.5, func_only=True)

def hang(): threading.Event().wait()

@pytest.fixture
def hanging_teardown():
    yield
    hang()

@brief
def test_cleanup_after_a_timeout():
    try: hang()
    finally: hang()

@brief
def test_teardown_after_a_failure(hanging_teardown): assert False

def test_leaving_a_thread(): threading.Thread(target=hang).start()
"""


def test_neither_a_cleanup_nor_a_thread_keeps_a_run_from_ending(tmp_path):
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_it.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "--tb=no"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_TIMEOUT,
    )

    assert "2 failed, 1 passed, 1 error" in done.stdout
    assert "in hang" in done.stderr
