import os
import resource
from pathlib import Path

import pytest

from spegel_gossip.util.durable import StateFile, replace_file, sync_directory, write_new_file


def test_replacing_a_file_leaves_no_temporary_file(tmp_path: Path) -> None:
    for content in (b"one", b"two"):
        replace_file(tmp_path / "file", content)
        assert (tmp_path / "file").read_bytes() == content
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    (tmp_path / "file").mkdir()
    with pytest.raises(OSError, match="directory"):
        replace_file(tmp_path / "file", b"content")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_new_file_is_complete_or_absent(tmp_path: Path) -> None:
    write_new_file(tmp_path / "file", b"content")
    assert (tmp_path / "file").read_bytes() == b"content"
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    with pytest.raises(FileExistsError):
        write_new_file(tmp_path / "file", b"other")
    assert (tmp_path / "file").read_bytes() == b"content"

    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, hard))
    try:
        with pytest.raises(OSError, match="too large"):
            write_new_file(tmp_path / "long", bytes(11))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not (tmp_path / "long").exists()


def test_unsupported_directory_fsync_is_ignored() -> None:
    # Older SMB shares and the shared folders of virtual machines behave like this.
    with pytest.raises(OSError, match="Invalid argument"):
        os.fsync(os.open("/proc", os.O_RDONLY))
    sync_directory("/proc")


def state_file(tmp_path: Path) -> StateFile:
    return StateFile(tmp_path / "file", max_bytes=4, loss="nothing much")


def test_a_state_file_is_read_back_up_to_its_size_limit(tmp_path: Path) -> None:
    assert state_file(tmp_path).read(bytes) is None
    state_file(tmp_path).write(b"12345")
    assert state_file(tmp_path).read(int) == 1234


def test_a_damaged_or_unwritable_state_file_raises_no_error(tmp_path: Path) -> None:
    state_file(tmp_path).write(b"text")
    assert state_file(tmp_path).read(int) is None
    StateFile(tmp_path / "missing" / "file", max_bytes=4, loss="").write(b"1")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
