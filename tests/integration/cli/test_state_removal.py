"""`cleanup node --remove-state` in a directory that other programs use too."""

import re
import signal
from pathlib import Path

import pytest

import spegel_gossip
from spegel_gossip.cli.main import run_cli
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
    sources = [path.read_text() for path in Path(spegel_gossip.__file__).parent.rglob("*.py")]
    names = {
        re.search(rf'^{constant}\b.* = "(.+)"', text, re.MULTILINE)[1]
        for text in sources
        for constant in re.findall(r"state_dir / ([A-Z_]+)", text)
    }
    fill(tmp_path)
    make(tmp_path, names)

    assert "members.json" in names
    assert left_after_cleanup(tmp_path) == set()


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
