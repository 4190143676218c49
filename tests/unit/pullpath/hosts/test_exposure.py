"""A key that a file shows to other users is replaced, but not without end."""

from functools import partial

import pytest

from spegel_gossip.pullpath.hosts import disk, nerdctl
from spegel_gossip.pullpath.hosts.exposure import FIRST_HOLD, MAX_EXPOSURES, QUIET_INTERVAL, ExposureGuard
from spegel_gossip.pullpath.hosts.files import HostsConfig, write_hosts
from spegel_gossip.pullpath.hosts.key import EntryKey
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)


class Mirror:
    def __init__(self, directory):
        self.config = HostsConfig(hosts_dir=ConfigPath((directory,)), mirror=MIRROR, is_forwarded=True)
        self.key = EntryKey(MIRROR)
        self.guard = ExposureGuard(self.key)
        self.file, self.default = directory / "r.test/hosts.toml", directory / "_default/hosts.toml"

    def repair(self, now=0.0):
        return write_hosts(self.config, review=partial(self.guard.review, now=now))[0]

    def holders(self):
        return [file for file in (self.file, self.default) if self.key.is_in(file.read_bytes())]


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    monkeypatch.setattr(nerdctl, "DIRECTORIES", ())
    monkeypatch.setattr(disk, "SECOND_READ_DELAY", 0)
    mirror = Mirror(tmp_path)
    mirror.file.parent.mkdir()
    mirror.file.write_text('server = "https://r.test"\n')
    mirror.repair()
    return mirror


def readable_copy(source, target, edit=lambda text: text.encode()):
    target.write_bytes(edit(source.read_text()))
    target.chmod(0o644)


@pytest.mark.parametrize("name", ["hosts.toml", "hosts.toml.bak", "../notes"])
@pytest.mark.parametrize(
    "edit",
    [
        lambda text: text.encode(),
        lambda text: text.replace("\n", "\\n").encode(),
        lambda text: text.replace("PRIVATE KEY", "").encode(),
        lambda text: text.encode("utf-16"),
    ],
    ids=["as it is", "on one line", "without its label", "as UTF-16"],
)
def test_a_readable_copy_of_the_key_replaces_it_once(mirror, name, edit):
    first = mirror.key.pem
    readable_copy(mirror.file, mirror.file.parent / name, edit)

    mirror.repair()
    second = mirror.key.pem

    assert (mirror.repair(), mirror.key.pem) == ([], second)
    assert second != first
    assert mirror.default in mirror.holders()


def test_a_folder_that_keeps_exposing_the_key_goes_without_it_for_ever_longer(mirror):
    for _ in range(MAX_EXPOSURES):
        assert mirror.guard.contested_files(0) == []
        mirror.file.chmod(0o644)
        mirror.repair()
    assert (mirror.holders(), mirror.guard.contested_files(0)) == ([mirror.default], [mirror.file])
    for mode in (0o600, 0o644):
        mirror.file.chmod(mode)
        assert mirror.repair(FIRST_HOLD - 1) == []

    mirror.repair(FIRST_HOLD)
    assert mirror.file in mirror.holders()
    mirror.file.chmod(0o644)
    mirror.repair(FIRST_HOLD)

    assert mirror.guard.contested_files(3 * FIRST_HOLD - 1) == [mirror.file]


def test_a_tool_that_runs_rarely_never_costs_the_key(mirror):
    for run in range(2 * MAX_EXPOSURES):
        mirror.file.chmod(0o644)
        mirror.repair(run * QUIET_INTERVAL)

        assert mirror.file in mirror.holders()


def test_a_tool_that_keeps_copying_another_folders_key_ends_the_rewrites_too(mirror):
    for _ in range(MAX_EXPOSURES + 1):
        readable_copy(mirror.default, mirror.file.with_name("copy"))
        assert mirror.repair()

    readable_copy(mirror.default, mirror.file.with_name("copy"))

    assert (mirror.repair(), mirror.holders()) == ([], [])
