"""The entry with a certificate: how it comes and goes, and how it is repaired."""

import ssl
import textwrap
import tomllib
from dataclasses import replace

import pytest

from spegel_gossip.pullpath.hosts import certificate, disk, nerdctl
from spegel_gossip.pullpath.hosts.certificate import certificate_for_command, new_identity
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 29500)
URL = f"https://{MIRROR}"
FIRST, SECOND = (new_identity(MIRROR).certificate for _ in range(2))
FOLDERS = "_default", "r.test", "r.test_443_"
ORIGINAL = '# ours\nserver = "https://r.test"\n[host."https://cache.test"]\n'


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(nerdctl, "DIRECTORIES", (tmp_path,))
    monkeypatch.setattr(disk, "SECOND_READ_DELAY", 0)
    (tmp_path / "r.test").mkdir()
    (tmp_path / "r.test/hosts.toml").write_text(ORIGINAL)
    return HostsConfig(hosts_dir=ConfigPath((tmp_path,)), mirror=MIRROR, certificate=FIRST)


def texts(config):
    return {file.parent.name: file.read_text() for file in config.hosts_dir.first.glob("*/hosts.toml")}


def entries(config):
    return {name: tomllib.loads(text)["host"][URL] for name, text in texts(config).items()}


def edit_all(config, edit):
    for file in config.hosts_dir.first.glob("*/hosts.toml"):
        file.write_text(edit(file.read_text()))


def test_each_file_has_its_own_copy_of_the_latest_certificate(config):
    write_hosts(replace(config, certificate=""))
    write_hosts(config)
    changes, _ = write_hosts(latest := replace(config, certificate=SECOND))

    entry = {
        "capabilities": ["pull", "resolve"],
        "override_path": False,
        "header": {"Cookie": "spegel-gossip=1"},
        "ca": "hosts.toml",
        "spegel_gossip_certificate": SECOND,
    }
    assert entries(config) == dict.fromkeys(FOLDERS, entry)
    assert all(f"\n{SECOND}" in text for text in texts(config).values())
    assert [change.adds(latest) for change in changes] == [True] * 3
    assert write_hosts(latest)[0] == []


@pytest.mark.parametrize("end", [remove_hosts, lambda config: write_hosts(replace(config, certificate=""))])
def test_the_ca_goes_from_all_files_before_any_certificate_does(config, monkeypatch, end):
    write_hosts(config)
    between = []
    monkeypatch.setattr(disk.time, "sleep", lambda _: between.append(entries(config)))

    end(config)

    (paused,) = between
    assert [("ca" in paused[name], paused[name]["spegel_gossip_certificate"]) for name in FOLDERS] == [
        (False, FIRST)
    ] * 3
    assert not any("CERTIFICATE" in text for text in texts(config).values())


def test_a_crash_between_the_two_steps_leaves_no_trace(config, monkeypatch):
    def crash(_seconds):
        raise KeyboardInterrupt

    write_hosts(config)
    monkeypatch.setattr(disk.time, "sleep", crash)
    with pytest.raises(KeyboardInterrupt):
        remove_hosts(config)
    monkeypatch.undo()

    remove_hosts(config)

    assert texts(config) == {"r.test": ORIGINAL}


def without_comments(text):
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith(("# >>>", "# <<<")))


def on_one_line(text):
    return text.replace(f"'''\n{FIRST}'''", '"' + FIRST.replace("\n", "\\n") + '"')


@pytest.mark.parametrize("edit", [lambda text: textwrap.indent(text, "\t "), without_comments, on_one_line])
def test_an_entry_that_another_program_has_reformatted_is_repaired_and_removed(config, edit):
    write_hosts(config)
    written = entries(config)

    edit_all(config, edit)
    write_hosts(config)
    assert {name: entries(config)[name] for name in ("_default", "r.test")}.items() <= written.items()
    assert all(f"\n{FIRST}" in text for text in texts(config).values())

    edit_all(config, edit)
    remove_hosts(config, marked_only=True)
    assert not any(str(MIRROR) in text or '"hosts.toml"' in text for text in texts(config).values())
    assert tomllib.loads(texts(config)["r.test"]) == tomllib.loads(ORIGINAL)


@pytest.mark.parametrize(("server", "is_ignored"), [("https://r.test/", True), ("https://other.test", False)])
def test_indentation_makes_containerd_ignore_a_file_unless_that_replaces_the_registry(
    config, server, is_ignored
):
    (config.hosts_dir.first / "r.test/hosts.toml").write_text(f'server = "{server}"\n')
    write_hosts(config)

    edit_all(config, lambda text: textwrap.indent(text, " "))

    assert (entries(config)["r.test"]["capabilities"] != ["pull", "resolve"]) is is_ignored


@pytest.mark.parametrize(
    ("served", "is_maintained", "chosen"),
    [(FIRST, False, FIRST), (SECOND, False, ""), ("", False, ""), (SECOND, True, FIRST), ("", True, FIRST)],
    ids=["running", "another program", "stopped", "another program, maintained", "stopped, maintained"],
)
def test_a_command_keeps_the_certificate_only_for_a_mirror_that_has_or_will_renew_it(
    config, monkeypatch, served, is_maintained, chosen
):
    write_hosts(config)
    monkeypatch.setattr(certificate.ssl, "get_server_certificate", lambda *_, **__: served)

    assert certificate_for_command(config, MIRROR, is_maintained=is_maintained) == chosen


def test_before_a_mirror_that_maintains_the_entries_a_command_writes_a_new_certificate(config):
    write_hosts(config)
    edit_all(config, lambda text: textwrap.indent(text, " "))

    chosen = certificate_for_command(config, MIRROR, is_maintained=True)

    assert chosen != FIRST
    ssl.create_default_context(cadata=chosen)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_the_removal_from_files_with_a_byte_order_mark_keeps_their_encoding(config, monkeypatch, encoding):
    write_hosts(config)
    files, between = [*config.hosts_dir.first.glob("*/hosts.toml")], []
    for file in files:
        file.write_text(f"\ufeff{file.read_text()}", encoding)
    monkeypatch.setattr(
        disk.time, "sleep", lambda _: between.extend(one.read_text(encoding) for one in files)
    )

    assert remove_hosts(config)[1] == {}

    assert [("ca =" in text, FIRST in text) for text in between] == [(False, True)] * 3
    (folder,) = config.hosts_dir.first.iterdir()
    assert (folder / "hosts.toml").read_bytes() == f"\ufeff{ORIGINAL}".encode(encoding)
