"""Migration from Spegel as in docs/install/from-spegel.md, against a model of Spegel's changes to certs.d."""

import shutil
import tomllib
from pathlib import Path

import pytest

from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, show_hosts, write_hosts
from spegel_gossip.pullpath.hosts.plan import HostsState
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
BEFORE = {"docker.io/hosts.toml": b'server = "https://mirror.corp"  # ours\n', "quay.io/ca.crt": b"ca"}
SPEGELS = """\
[host.'http://10.0.0.7:30020']
capabilities = ['pull', 'resolve']
dial_timeout = '200ms'
"""


class Spegel:
    """What `spegel configuration` and `spegel cleanup` (v0.7.4) do to a directory."""

    def __init__(self, certs: Path) -> None:
        self._certs = certs
        self._backup = certs / "_backup"

    def configure(self) -> None:
        """Simulate a pod start: back up the directory once, clear it and write Spegel's files."""
        others = [entry for entry in self._certs.iterdir() if entry != self._backup]
        if self._backup.exists():
            for entry in others:
                shutil.rmtree(entry)
        else:
            self._backup.mkdir()
            for entry in others:
                entry.rename(self._backup / entry.name)
        (self._certs / "_default").mkdir()
        (self._certs / "_default" / "hosts.toml").write_text(SPEGELS)

    def clean_up(self) -> None:
        """Simulate an uninstall: clear the directory and restore the backup."""
        if not self._backup.exists():
            return
        for entry in self._certs.iterdir():
            if entry != self._backup:
                shutil.rmtree(entry)
        for entry in self._backup.iterdir():
            entry.rename(self._certs / entry.name)
        self._backup.rmdir()


@pytest.fixture
def config(tmp_path: Path) -> HostsConfig:
    for name, content in BEFORE.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_bytes(content)
    return HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR)


def tree(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def hosts_in(config: HostsConfig, folder: str) -> list[str]:
    text = (config.hosts_dir.first / folder / "hosts.toml").read_text()
    return [url.split("//")[1] for url in tomllib.loads(text)["host"]]


def test_migrating_in_the_documented_order_loses_no_configuration(config: HostsConfig) -> None:
    spegel = Spegel(config.hosts_dir.first)
    spegel.configure()

    write_hosts(config)
    assert hosts_in(config, "_default") == ["127.0.0.1:21500", "10.0.0.7:30020"]
    spegel.configure()  # one of its pods restarts
    write_hosts(config)
    assert hosts_in(config, "_default") == ["127.0.0.1:21500", "10.0.0.7:30020"]
    spegel.clean_up()
    write_hosts(config)

    assert hosts_in(config, "docker.io") == ["127.0.0.1:21500"]
    assert {entry.state for entry in show_hosts(config)} == {HostsState.CURRENT}
    assert not any("Spegel" in entry.note for entry in show_hosts(config))
    remove_hosts(config)
    assert tree(config.hosts_dir.first) == BEFORE


@pytest.mark.parametrize("action", [write_hosts, remove_hosts])
def test_the_entry_leaves_the_backup_of_a_spegel_that_was_installed_later(
    config: HostsConfig, action
) -> None:
    spegel = Spegel(config.hosts_dir.first)
    write_hosts(config)
    spegel.configure()

    action(config)

    spegel.clean_up()
    assert tree(config.hosts_dir.first) == BEFORE


def test_a_cache_that_is_added_to_the_backup_outlasts_spegel(config: HostsConfig) -> None:
    spegel = Spegel(config.hosts_dir.first)
    spegel.configure()
    write_hosts(config)
    assert any("Spegel's backup" in entry.note for entry in show_hosts(config))

    folder = config.hosts_dir.first / "_backup/_default"
    folder.mkdir()
    (folder / "hosts.toml").write_text('[host."https://cache.test"]\n')
    spegel.configure()  # one of its pods restarts
    spegel.clean_up()
    write_hosts(config)

    assert hosts_in(config, "_default") == ["127.0.0.1:21500", "cache.test"]
