"""The key in the entry: who can read it, and which mode a file gets back."""

import os
import stat
from dataclasses import replace

import pytest

from spegel_gossip.admission.entry import EntryKind
from spegel_gossip.pullpath.hosts import certificate, disk, nerdctl
from spegel_gossip.pullpath.hosts.certificate import certificate_for_command, new_identity
from spegel_gossip.pullpath.hosts.document import certificate_in
from spegel_gossip.pullpath.hosts.endpoints import read_hosts
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
FIRST, SECOND = (new_identity(MIRROR) for _ in range(2))
ORIGINAL = 'server = "https://r.test"\n[host."https://cache.test"]\n'


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(nerdctl, "DIRECTORIES", (tmp_path,))
    monkeypatch.setattr(disk, "SECOND_READ_DELAY", 0)
    return HostsConfig(
        hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR, certificate=FIRST.certificate + FIRST.key
    )


@pytest.fixture
def file(tmp_path):
    (file := tmp_path / "r.test/hosts.toml").parent.mkdir()
    file.write_text(ORIGINAL)
    file.chmod(0o644)
    return file


def mode_of(file):
    return stat.S_IMODE(file.stat().st_mode)


def exposed(directory):
    files = [one for one in directory.rglob("*") if one.is_file() and "PRIVATE KEY" in one.read_text()]
    return [one for one in files if mode_of(one) & 0o044]


@pytest.mark.parametrize(
    ("own", "with_key"), [(0o644, 0o600), (0o640, 0o600), (0o600, 0o600), (0o444, 0o400), (0o664, 0o660)]
)
def test_only_writers_read_the_key_and_the_mode_comes_back_after_a_restart(config, file, own, with_key):
    file.chmod(own)

    write_hosts(config)
    write_hosts(replace(config, certificate=SECOND.certificate + SECOND.key))
    assert (mode_of(file), SECOND.key in certificate_in(file.read_bytes())) == (with_key, True)

    remove_hosts(config)
    assert (mode_of(file), file.read_text()) == (own, ORIGINAL)


def test_no_file_with_the_key_is_readable_at_any_step(config, file, tmp_path, monkeypatch):
    seen = []
    monkeypatch.setattr(os, "fsync", lambda _: seen.append(exposed(tmp_path)))

    with file.open() as opened_before:
        write_hosts(config)
        assert opened_before.read() == ORIGINAL
    assert [mode_of(one) for one in tmp_path.glob("*/hosts.toml")] == [0o600] * 3
    remove_hosts(config)

    assert seen
    assert not any(seen)


def test_a_chmod_is_undone_while_the_key_is_there_and_holds_afterwards(config, file, tmp_path):
    write_hosts(config)
    for one in tmp_path.glob("*/hosts.toml"):
        one.chmod(0o640)

    write_hosts(config)
    assert exposed(tmp_path) == []

    remove_hosts(config)
    assert mode_of(file) == 0o640


@pytest.mark.parametrize(("had_login", "afterwards"), [(False, 0o600), (True, 0o644)])
def test_a_login_that_was_added_to_the_private_file_is_not_made_readable(config, file, had_login, afterwards):
    login = '[host."https://cache.test".header]\nAuthorization = "Basic YTpi"\n'
    file.write_text(ORIGINAL + login * had_login)
    write_hosts(config)
    file.write_text(file.read_text() + login * (not had_login))

    write_hosts(config)
    remove_hosts(config)

    assert (mode_of(file), file.read_text()) == (afterwards, ORIGINAL + login)


def test_an_entry_without_the_key_leaves_the_mode_alone(config, file):
    write_hosts(config)

    write_hosts(replace(config, certificate=FIRST.certificate))

    assert (mode_of(file), "CLIENT" in file.read_text()) == (0o644, False)
    assert read_hosts([file.parents[1]], MIRROR, "r.test").entry is EntryKind.WITH_COOKIE


def test_the_entrys_client_is_no_setting_of_the_operators(config, tmp_path):
    (tmp_path / "r.test").mkdir()
    write_hosts(config)

    hosts = read_hosts([tmp_path], MIRROR, "r.test")

    assert hosts.entry is EntryKind.WITH_KEY
    assert [one.client_files for one in hosts.endpoints] == [()]
    assert hosts.redirect_target(by_tag=True).url == "https://r.test/v2"
    assert sorted(one.name for one in tmp_path.iterdir()) == ["_default", "r.test"]


def test_a_command_keeps_the_running_mirrors_key_but_never_a_damaged_one(config, tmp_path, monkeypatch):
    monkeypatch.setattr(certificate.ssl, "get_server_certificate", lambda *_, **__: FIRST.certificate)
    write_hosts(config)
    assert certificate_for_command(config, MIRROR, is_maintained=False) == config.certificate

    write_hosts(replace(config, certificate=FIRST.certificate + SECOND.key))
    assert "PRIVATE" not in certificate_for_command(config, MIRROR, is_maintained=True)
