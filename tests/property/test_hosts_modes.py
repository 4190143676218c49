"""Whatever an operator does to a hosts.toml, the mirror exposes neither the operator's text nor its key."""

import os
import random
import stat
from functools import partial

import pytest

from lab.rights import needs_root
from spegel_gossip.pullpath.hosts import disk, modes, nerdctl
from spegel_gossip.pullpath.hosts.document import certificate_in
from spegel_gossip.pullpath.hosts.exposure import ExposureGuard
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.key import EntryKey
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
MODES = [0o644, 0o644, 0o640, 0o600, 0o600, 0o664, 0o660, 0o666, 0o444, 0o440, 0o400, 0o604]
TEXT = 'server = "https://r.test"\n[host."https://cache.test"]\nheader = {{X = "secret-{:04}"}}\n'


class World:
    """One file, its operator and a mirror. Each public method is a step."""

    def __init__(self, directory, rng, owners):
        self._rng, self._owners = rng, owners
        self._config = HostsConfig(hosts_dir=ConfigPath((directory,)), mirror=MIRROR, is_forwarded=True)
        self._file = directory / "r.test/hosts.toml"
        self._file.parent.mkdir()
        self._version, self._now = 0, 0.0
        self._file.write_text(TEXT.format(0))
        self._file.chmod(rng.choice(MODES))
        self._allowed = self._mode()
        """The widest mode that the operator has given to this text under this owner."""
        self._key = EntryKey(MIRROR)
        self._guard = ExposureGuard(self._key)

    def chmod(self):
        mode = self._rng.choice(MODES)
        # A `chmod` that changes nothing cannot be seen. It reveals nothing new unless the text changes.
        if mode != self._mode():
            self._allowed = mode
        self._file.chmod(mode)

    def chown(self):
        # Each owner is new, so that no `chown` undoes another.
        if owner := next(self._owners, None):
            os.chown(self._file, *self._rng.choice([(owner, -1), (-1, owner)]))
            self._allowed = self._mode()

    def edit_in_place(self):
        mode = self._mode()
        self._file.chmod(0o600)
        self._file.write_text(self._next_text())
        self._file.chmod(mode)
        self._allowed = mode

    def filter_into_new_file(self):
        new = self._file.with_name("new")
        new.write_text(self._next_text())
        new.chmod(self._rng.choice([0o644, self._mode()]))
        new.rename(self._file)
        self._allowed = self._mode()

    def repair(self):
        self._now += self._rng.choice([1, 1, 1_000])
        pem = self._key.pem
        was_exposed = self._shows_key(self._file)
        write_hosts(self._config, review=partial(self._guard.review, now=self._now))
        assert (self._key.pem != pem) is was_exposed
        assert not any(map(self._shows_key, self._config.hosts_dir.first.glob("*/*")))

    def restart(self):
        self._key = EntryKey(MIRROR)
        self._guard = ExposureGuard(self._key)
        self.repair()

    def remove(self):
        remove_hosts(self._config)
        assert self._file.read_text() == TEXT.format(self._version)

    def take(self, step):
        before = self._file.stat()
        getattr(self, step)()
        assert self._mode() & ~self._allowed == 0, step
        if step in MIRRORS_STEPS:
            after = self._file.stat()
            assert (after.st_uid, after.st_gid) == (before.st_uid, before.st_gid)

    def _shows_key(self, file):
        mode = file.stat().st_mode
        is_readable = mode & stat.S_IROTH or (mode & stat.S_IRGRP and not mode & stat.S_IWGRP)
        return bool(is_readable) and certificate_in(file.read_bytes()) == self._key.pem

    def _mode(self):
        return stat.S_IMODE(self._file.stat().st_mode)

    def _next_text(self):
        self._version += 1
        return self._file.read_text().replace(f"secret-{self._version - 1:04}", f"secret-{self._version:04}")


MIRRORS_STEPS = ["repair", "repair", "restart", "remove"]
OPERATORS_STEPS = ["chmod", "chmod", "chown", "edit_in_place", "filter_into_new_file"]


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("changes_owner", [False, pytest.param(True, marks=needs_root)])
def test_no_file_is_more_readable_than_the_operator_made_it_and_no_working_key_is_readable(
    seed, changes_owner, tmp_path, monkeypatch
):
    monkeypatch.setattr(nerdctl, "DIRECTORIES", ())
    monkeypatch.setattr(disk, "SECOND_READ_DELAY", 0)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    rng = random.Random(seed * 2 + changes_owner)
    if seed % 3 == 0:
        monkeypatch.setattr(modes, "has_capability", lambda _: False)
    world = World(tmp_path, rng, iter(range(1_000, 1_100) if changes_owner else ()))

    for step in rng.choices(MIRRORS_STEPS + OPERATORS_STEPS, k=60):
        world.take(step)
