"""A suite with a skipped test never passes in CI, however the test was skipped."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SKIPPED_MODULE = "import pytest\npytest.importorskip('absent_module')"
SKIPPED_TESTS = """
import pytest

@pytest.mark.skipif(True, reason="no tool")
def test_marked(): ...

def test_called(): pytest.skip("no tool")

@pytest.mark.xfail
def test_known_failure(): assert False
"""


@pytest.mark.parametrize(
    ("ci", "status", "summary"), [("true", 1, "1 failed, 1 xfailed, 2 errors"), ("", 0, "3 skipped")]
)
def test_a_skip_fails_only_in_ci(tmp_path, ci, status, summary):
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_module.py").write_text(SKIPPED_MODULE)
    (tmp_path / "test_functions.py").write_text(SKIPPED_TESTS)
    command = [sys.executable, "-m", "pytest", "--continue-on-collection-errors"]
    environment = os.environ | {"CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode == status
    assert summary in done.stdout
