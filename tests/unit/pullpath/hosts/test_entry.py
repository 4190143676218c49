"""The entry with a certificate: how it comes and goes, and how it is repaired."""

import json
import ssl
import textwrap
import tomllib
from dataclasses import replace

import pytest

from spegel_gossip.pullpath.hosts import certificate, disk, nerdctl
from spegel_gossip.pullpath.hosts.certificate import new_identity, with_certificate
from spegel_gossip.pullpath.hosts.entry import certificate_of
from spegel_gossip.pullpath.hosts.files import HostsConfig, remove_hosts, write_hosts
from spegel_gossip.pullpath.hosts.values import ConfigPath
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 21500)
URL = str(MIRROR)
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
    tables = {name: tomllib.loads(text)["host"][URL] for name, text in texts(config).items()}
    return {name: table | {"PEM": certificate_of(table)} for name, table in tables.items()}


def edit_all(config, edit):
    for file in config.hosts_dir.first.glob("*/hosts.toml"):
        file.write_text(edit(file.read_text()))


def test_each_file_has_its_own_copy_of_the_latest_certificate(config):
    write_hosts(replace(config, certificate=""))
    write_hosts(config)
    changes, _ = write_hosts(latest := replace(config, certificate=SECOND))

    entry = {
        "CAPABILITIES": ["PULL", "RESOLVE"],
        "HEADER": {"Cookie": "spegel-gossip=1"},
        "CA": "hosts.toml",
        "PEM": SECOND,
    }
    assert entries(config) == dict.fromkeys(FOLDERS, entry)
    for file in config.hosts_dir.first.glob("*/hosts.toml"):
        assert ssl.create_default_context(cafile=file).cert_store_stats()["x509"] == 1
    assert [change.adds(latest) for change in changes] == [True] * 3
    assert write_hosts(latest)[0] == []


@pytest.mark.parametrize("end", [remove_hosts, lambda config: write_hosts(replace(config, certificate=""))])
def test_the_ca_goes_from_all_files_before_any_certificate_does(config, monkeypatch, end):
    write_hosts(config)
    between = []
    monkeypatch.setattr(disk.time, "sleep", lambda _: between.append(entries(config)))

    end(config)

    (paused,) = between
    assert [("CA" in paused[name], paused[name]["PEM"]) for name in FOLDERS] == [(False, FIRST)] * 3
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
    return "".join(
        line for line in text.splitlines(keepends=True) if not line.lstrip().startswith(("# >>>", "# <<<"))
    )


def written_again(text):
    """As a TOML library does it: no comments, each string on one line, and a subtable for the header."""

    def lines(table, *path):
        yield from [f"[{'.'.join(path)}]"] if path[1:] else []
        yield from (f"{key} = {json.dumps(one, indent=2)}" for key, one in table.items() if not is_table(one))
        for key, one in table.items():
            yield from lines(one, *path, json.dumps(key) if "." in key else key) if is_table(one) else []

    return "".join(f"{line}\n" for line in lines(tomllib.loads(text)))


def is_table(value):
    return isinstance(value, dict)


@pytest.mark.parametrize("edit", [lambda text: textwrap.indent(text, "\t "), without_comments, written_again])
def test_an_entry_that_another_program_has_reformatted_is_repaired_and_removed(config, edit):
    write_hosts(config)
    written = entries(config)

    edit_all(config, edit)
    write_hosts(config)
    assert {name: entries(config)[name] for name in ("_default", "r.test")}.items() <= written.items()
    assert all("\n-----BEGIN" in text for text in texts(config).values())

    edit_all(config, edit)
    remove_hosts(config, marked_only=True)
    assert not any(str(MIRROR) in text or '"hosts.toml"' in text for text in texts(config).values())
    assert tomllib.loads(texts(config)["r.test"]) == tomllib.loads(ORIGINAL)


CACHE = '[host."https://cache.test"]\n'


@pytest.mark.parametrize(
    ("directory", "original", "is_ignored"),
    [
        ("certs.d", 'server = "https://r.test/"\n', True),
        ("certs.d", 'server = "https://other.test"\n', False),
        ("certs.d", CACHE, True),
        ("certs.d", f"# File generated by k3s. DO NOT EDIT.\n{CACHE}", False),
        ("certs.d", f"  # File generated by rke2. DO NOT EDIT.\n{CACHE}", False),
        ("rancher/certs.d", CACHE, False),
        ("rancher/certs.d", f'server = ""\n{CACHE}', True),
        ("rancher/certs.d", "[host]\n", True),
        ("rancher/certs.d", f'server = "https://r.test/v2"\n{CACHE}', True),
        ("rancher/certs.d", f'{CACHE}[host."https://r.test"]\n', True),
    ],
)
def test_indentation_makes_containerd_ignore_a_file_unless_that_brings_back_the_registry(
    config, tmp_path, directory, original, is_ignored
):
    config = replace(config, hosts_dir=ConfigPath((tmp_path / directory,)))
    (tmp_path / directory / "r.test").mkdir(parents=True)
    (tmp_path / directory / "r.test/hosts.toml").write_text(original)
    write_hosts(config)

    edit_all(config, lambda text: textwrap.indent(text, " "))

    assert (entries(config)["r.test"]["CAPABILITIES"] != ["PULL", "RESOLVE"]) is is_ignored


def test_the_mirrors_folder_goes_after_a_formatter_has_changed_its_spaces(config):
    write_hosts(config)
    edit_all(config, lambda text: text.replace('" = ', '"='))

    remove_hosts(config)

    assert texts(config) == {"r.test": ORIGINAL}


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

    assert with_certificate(config, MIRROR, is_maintained=is_maintained).certificate == chosen


def test_before_a_mirror_that_maintains_the_entries_a_command_writes_a_new_certificate(config):
    write_hosts(config)
    edit_all(config, lambda text: textwrap.indent(text, " "))

    chosen = with_certificate(config, MIRROR, is_maintained=True).certificate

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

    assert [("CA =" in text, "CERTIFICATE" in text) for text in between] == [(False, True)] * 3
    (folder,) = config.hosts_dir.first.iterdir()
    assert (folder / "hosts.toml").read_bytes() == f"\ufeff{ORIGINAL}".encode(encoding)
