"""Protecting and removing the state, in a directory that other programs use too."""

import json
import re
import signal
import stat
from pathlib import Path

import pytest

import spegel_gossip
from spegel_gossip.cli.main import run_cli
from spegel_gossip.cli.state_files import restrict_state_files
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.layout.directory import INGEST_FILES, LayoutDirectory

DIGEST = Digest.of(b"a blob")
RELEASED = ("declarations", "facts", "members", "prefetch", "private", "rates", "tags", "traffic")


@pytest.fixture(autouse=True)
def _keep_signal_handlers(monkeypatch):
    monkeypatch.setattr(signal, "signal", lambda *_: None)


def make(root, names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def fill(state):
    layout = LayoutDirectory(state / "layout")
    layout.create()
    make(layout.ingest_path(DIGEST), INGEST_FILES)
    make(layout.path, [layout.content.blob_path(DIGEST), "index.json.new", "index.json.1.tmp"])
    make(state, [f"{name}.json{suffix}" for name in RELEASED for suffix in ("", ".41.tmp")])


def left_after_cleanup(state):
    flags = ["--keep-hosts", "--keep-declarations", "--remove-state", f"--state-dir={state}"]
    assert run_cli(["cleanup", "node", *flags]) == 0
    return {path.relative_to(state) for path in state.rglob("*")}


def with_parents(names):
    return {path for name in map(Path, names) for path in (name, *name.parents[:-1])}


def test_every_state_file_that_the_source_names_is_deleted(tmp_path):
    source = "".join(path.read_text() for path in Path(spegel_gossip.__file__).parent.rglob("*.py"))
    values = [
        re.findall(rf'^{constant}\b.* = "(.+)"', source, re.MULTILINE)
        for constant in re.findall(r"state_dir / ([A-Z_]+)", source)
    ]
    assert all(values)
    names = {name for found in values for name in found}
    fill(tmp_path)
    make(tmp_path, [*names - {"trust"}, f"trust/{DIGEST.hex}/_default/hosts.toml"])

    assert "members.json" in names
    assert left_after_cleanup(tmp_path) == set()


def test_a_start_deletes_the_hosts_file_of_an_interrupted_test_pull(tmp_path):
    make(tmp_path, [f"trust/{DIGEST.hex}/_default/hosts.toml", "trust/notes"])

    assert restrict_state_files(tmp_path) == []
    assert [path.name for path in (tmp_path / "trust").iterdir()] == ["notes"]


def test_the_files_of_other_programs_stay_at_every_depth(tmp_path):
    theirs = ["kubelet/members.json", "notes.json", "facts.json.bak", "other.1.tmp", "layout/README"]
    theirs += ["layout/blobs/sha256/notes", f"layout/ingest/sha256-{DIGEST.hex}/notes"]
    fill(tmp_path)
    make(tmp_path, theirs)

    assert left_after_cleanup(tmp_path) == with_parents(theirs)


def test_something_else_under_one_of_the_mirrors_names_stays(tmp_path):
    theirs = ["layout/index.json", "tags.json/file", "admin.sock"]
    make(tmp_path, theirs)

    assert left_after_cleanup(tmp_path) == with_parents(theirs)


def test_symlinks_are_neither_followed_nor_deleted(tmp_path):
    (tmp_path / "other").mkdir()
    fill(tmp_path / "other")
    for name in ("layout", "facts.json"):
        (tmp_path / name).symlink_to(f"other/{name}")
    before = {path.relative_to(tmp_path) for path in tmp_path.rglob("*")}

    assert left_after_cleanup(tmp_path) == before


def open_to_all(root):
    for path in (root, *root.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)


def readable_by_others(directory):
    shown = [path for path in directory.iterdir() if path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH)]
    return {path.name for path in shown}


def clean_but_keep_state(state):
    assert run_cli(["cleanup", "node", "--keep-hosts", "--keep-declarations", f"--state-dir={state}"]) == 0


@pytest.mark.parametrize("protect", [restrict_state_files, clean_but_keep_state])
def test_other_users_lose_the_state_of_earlier_releases_and_nothing_else(tmp_path, protect):
    fill(tmp_path)
    make(tmp_path, ["notes.json", "other.1.tmp", "kubelet/members.json"])
    (tmp_path / "doubted.json").symlink_to("notes.json")
    open_to_all(tmp_path)

    protect(tmp_path)

    assert readable_by_others(tmp_path) == {"notes.json", "other.1.tmp", "kubelet", "doubted.json"}
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o755
    assert {path.name for path in tmp_path.glob("*.tmp")} == {"other.1.tmp"}
    assert all((tmp_path / f"{name}.json").exists() for name in RELEASED)


def test_a_directory_named_layout_is_restricted_only_if_it_is_the_mirrors(tmp_path):
    make(tmp_path, ["theirs/layout/notes", "ours/facts.json"])
    open_to_all(tmp_path)

    restrict_state_files(tmp_path / "theirs", layout_root=tmp_path / "elsewhere")
    restrict_state_files(tmp_path / "ours", layout_root=tmp_path / "ours" / "layout")

    assert readable_by_others(tmp_path / "theirs") == {"layout"}
    assert ((tmp_path / "ours" / "layout").is_dir(), readable_by_others(tmp_path / "ours")) == (True, set())


def test_the_uninstall_deletes_the_hashes_of_secrets_and_keeps_the_other_facts(tmp_path):
    grant, tag, newer = (
        [kind, "r.test/app", 1, str(DIGEST), "a newer field"] for kind in ("granted", "confirmed", "newer")
    )
    (file := tmp_path / "facts.json").write_text(
        json.dumps({"facts": [grant, tag], "copies": [newer, grant]})
    )

    clean_but_keep_state(tmp_path)

    assert json.loads(file.read_text()) == {"facts": [tag], "copies": [newer]}


@pytest.mark.parametrize("content", ['{"facts": [["granted", "r.test/app', '["granted"]'])
def test_the_uninstall_deletes_a_damaged_file_that_has_hashes(tmp_path, content):
    (tmp_path / "facts.json").write_text(content)

    clean_but_keep_state(tmp_path)

    assert list(tmp_path.iterdir()) == []
