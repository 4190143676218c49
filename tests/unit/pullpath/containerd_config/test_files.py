"""tests/e2e/hosts/test_configuration_files.py compares the files that are read with a real containerd's."""

from pathlib import Path

import pytest

from spegel_gossip.pullpath.containerd_config import files
from spegel_gossip.pullpath.containerd_config.files import (
    DEFAULT_FILE,
    MAX_FILE_BYTES,
    MAX_FILES,
    Unseen,
    read_files,
)

NEWEST = "v2.4.4"


@pytest.fixture
def directory(tmp_path):
    """The node's /etc/containerd, with one drop-in."""
    (tmp_path / "etc/containerd/conf.d").mkdir(parents=True)
    (tmp_path / "etc/containerd/conf.d/b.toml").write_text("version = 3")
    return tmp_path / "etc/containerd"


@pytest.fixture
def in_pod(monkeypatch, tmp_path, directory):
    """Only the node's /etc/containerd is mounted."""
    monkeypatch.setattr(files, "NODE_ROOT", tmp_path)
    monkeypatch.setattr(files, "locate", lambda path: path if path.is_relative_to(directory) else None)


def names(root, version=NEWEST, file=DEFAULT_FILE):
    read = read_files(file, root, version)
    return [path.name for path, _ in read.files], read.unseen


@pytest.mark.parametrize("pattern", ["conf.d/*.toml", "conf.d/**.toml", "**/[^a].toml", "x/../*/b.toml"])
def test_files_and_imports_are_read_under_the_mounted_root(tmp_path, directory, pattern):
    (directory / "config.toml").write_text(f'imports = ["{pattern}", "/etc/containerd/config.toml"]')

    assert names(tmp_path) == (["config.toml", "b.toml"], None)


def test_an_import_without_a_star_is_a_literal_path(tmp_path, directory):
    (directory / "config.toml").write_text('imports = ["of[1].toml"]')
    (directory / "of[1].toml").write_text("version = 3")

    assert names(tmp_path) == (["config.toml", "of[1].toml"], None)


@pytest.mark.parametrize(
    ("version", "is_loaded"),
    [
        ("1.6.20~ds1", False),
        ("v2.0.15", False),
        ("v2.2.10", False),
        ("v2.3.8-k3s1", False),
        ("v2.3.9-k3s1", True),
        ("2.3.10+unknown", True),
        ("v2.4.3", False),
        ("v2.4.4", True),
        ("v2.5.0-beta.0", True),
    ],
)
def test_the_patch_release_decides_whether_conf_d_is_the_default(tmp_path, directory, version, is_loaded):
    drop_ins = ["b.toml"] if is_loaded else []
    assert names(tmp_path, version) == (drop_ins, None)

    (directory / "config.toml").write_text("version = 3")
    assert names(tmp_path, version) == (["config.toml", *drop_ins], None)

    (directory / "config.toml").write_text("imports = []")
    assert names(tmp_path, version) == (["config.toml"], None)


def test_the_file_of_talos_is_an_import_and_has_no_default(tmp_path, directory):
    (directory / "cri.toml").write_text("version = 3")

    assert names(tmp_path, file=Path("/etc/containerd/cri.toml")) == (["cri.toml"], None)


@pytest.mark.parametrize(
    ("content", "reason"),
    [(None, "No such file"), ("[", "not valid TOML"), ("#" * (MAX_FILE_BYTES + 1), "too large")],
    ids=["deleted", "invalid", "large"],
)
def test_an_unreadable_import_is_reported_and_hides_no_other(tmp_path, directory, content, reason):
    (directory / "config.toml").write_text('imports = ["a.toml", "conf.d/*"]')
    if content:
        (directory / "a.toml").write_text(content)

    found, unseen = names(tmp_path)

    assert found == ["config.toml", "b.toml"]
    assert reason in unseen.reason


def test_a_loop_of_symlinks_is_reported(tmp_path, directory):
    (directory / "conf.d/a.toml").symlink_to("a.toml")

    assert "symbolic links" in names(tmp_path)[1].reason


def test_files_beyond_the_limit_are_reported(tmp_path, directory):
    for number in range(MAX_FILES):
        (directory / f"conf.d/{number}.toml").touch()

    assert names(tmp_path)[1] == Unseen(f"it has over {MAX_FILES} files")


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize("link", ["conf.d/a.toml", "more.d"])
def test_a_symlink_is_followed_on_the_node_as_far_as_that_is_mounted(tmp_path, directory, link):
    (directory / "config.toml").write_text('imports = ["*.d/a*.toml"]')
    (directory / "shelf").mkdir()
    (directory / "shelf/a.toml").touch()
    rest = "/a.toml" if link.endswith(".toml") else ""

    (directory / link).symlink_to(f"/etc/containerd/shelf{rest}")
    assert names(tmp_path) == (["config.toml", "a.toml"], None)

    (directory / link).unlink()
    (directory / link).symlink_to(f"../../../../opt/shelf{rest}")
    assert names(tmp_path) == (["config.toml"], Unseen(f"/opt/shelf{rest}: not mounted"))


@pytest.mark.usefixtures("in_pod")
def test_a_main_file_behind_a_symlink_is_not_taken_for_missing(tmp_path, directory):
    (directory / "config.toml").symlink_to("/opt/config.toml")

    with pytest.raises(OSError, match="not mounted"):
        names(tmp_path)
