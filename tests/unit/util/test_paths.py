import os
import re
import socket
from pathlib import Path

import pytest

import spegel_gossip
from spegel_gossip.util import paths

TESTS = ("exists", "is_dir", "is_file", "is_socket", "is_symlink")


@pytest.mark.parametrize("test", TESTS)
def test_a_path_that_can_be_checked_gets_the_answer_of_pathlib(test, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    os.mkfifo("pipe")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
    for name, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        Path(name).symlink_to(target)

    for path in [tmp_path, *tmp_path.iterdir(), Path("missing"), Path("file/below"), Path("a\0b")]:
        assert getattr(paths, test)(path) is getattr(path, test)(), path


@pytest.mark.parametrize("test", TESTS)
def test_a_path_that_cannot_be_checked_is_not_reported_as_missing(test, tmp_path):
    with pytest.raises(OSError, match="too long"):  # unlike a denied permission, this stops root too
        getattr(paths, test)(tmp_path / ("x" * 300))


def test_the_package_avoids_the_methods_whose_errors_depend_on_the_python_version():
    package = Path(spegel_gossip.__file__).parent
    method = re.compile(rf"\.({'|'.join(TESTS)})\(\)")
    sources = {str(path.relative_to(package)): path.read_text() for path in package.rglob("*.py")}
    # The entries of `os.scandir` have methods of the same names, which always raise.
    users = [name for name, text in sources.items() if method.search(text) and "os.scandir" not in text]

    assert not users, "use the functions of util/paths.py"
