"""The key in the entry: who can read it, and which mode a file gets back."""

import os
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from spegel_gossip.admission.entry import EntryKind
from spegel_gossip.pullpath.hosts import certificate, disk, nerdctl
from spegel_gossip.pullpath.hosts.certificate import new_identity, with_certificate
from spegel_gossip.pullpath.hosts.document import certificate_in
from spegel_gossip.pullpath.hosts.endpoints import read_hosts
from spegel_gossip.pullpath.hosts.entry import without_key
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.key import EntryKey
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


@pytest.mark.parametrize("own", [0o644, 0o640], ids=oct)
@pytest.mark.parametrize("is_running", [False, True])
def test_a_file_that_was_edited_while_it_was_private_stays_private(config, file, own, is_running):
    file.write_text(f"{ORIGINAL}# old\n")
    file.chmod(own)
    write_hosts(config)
    file.write_text(file.read_text().replace("# old", "# new"))

    if is_running:
        assert write_hosts(config)[0] == []
        write_hosts(replace(config, certificate=SECOND.certificate + SECOND.key))
    remove_hosts(config)

    assert (mode_of(file), file.read_text()) == (0o600, f"{ORIGINAL}# new\n")


@pytest.mark.parametrize("own", [0o640, 0o600], ids=oct)
def test_the_entry_says_nothing_about_a_text_that_others_could_not_read(config, file, own):
    entries = set()
    for password in ("hunter1", "hunter2"):
        file.write_text(f"{ORIGINAL}# {password}\n")
        file.chmod(own)
        write_hosts(config)
        entries.add(file.read_text().replace(password, ""))

    assert len(entries) == 1


def test_a_chmod_just_before_the_removal_holds(config, file):
    write_hosts(config)
    file.chmod(0o640)

    remove_hosts(config)

    assert mode_of(file) == 0o640


def test_a_chmod_between_the_plan_and_the_write_holds(config, file):
    modes = [0o640]

    def chmod_once(reviewed):
        if modes:
            file.chmod(modes.pop())
        return reviewed

    write_hosts(config, review=chmod_once)
    remove_hosts(config)

    assert mode_of(file) == 0o640


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize(
    ("added", "afterwards"),
    [("", 0o644), ('header = {X-JFrog-Art-Api = "a"}\n', 0o600), ('[host."https://a:b@c"]\n', 0o600)],
)
def test_the_mode_that_0_20_0_noted_returns_only_to_a_plain_file(
    config, file, added, afterwards, is_replaced
):
    file.write_text((Path(__file__).parents[3] / "golden/state-0.20.0/hosts.toml").read_text() + added)
    file.chmod(0o600)

    if is_replaced:
        key = EntryKey(MIRROR)
        write_hosts(replace(config, certificate=key.pem))
        assert certificate_in(file.read_bytes()) == key.pem
    remove_hosts(config)

    assert (mode_of(file), "spegel" in file.read_text()) == (afterwards, False)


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


def test_a_command_leaves_out_a_key_that_the_running_mirror_withholds(config, file, monkeypatch):
    pem = EntryKey(MIRROR).pem
    monkeypatch.setattr(certificate.ssl, "get_server_certificate", lambda *_, **__: without_key(pem))
    write_hosts(replace(config, certificate=pem, keyless=frozenset([file.parent])))

    assert write_hosts(with_certificate(config, MIRROR, is_maintained=False))[0] == []


def test_a_command_keeps_the_running_mirrors_key_but_never_a_damaged_one(config, tmp_path, monkeypatch):
    monkeypatch.setattr(certificate.ssl, "get_server_certificate", lambda *_, **__: FIRST.certificate)
    write_hosts(config)
    assert with_certificate(config, MIRROR, is_maintained=False).certificate == config.certificate

    write_hosts(replace(config, certificate=FIRST.certificate + SECOND.key))
    assert "PRIVATE" not in with_certificate(config, MIRROR, is_maintained=True).certificate
