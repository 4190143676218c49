import base64
import json
import os
import socket
import stat
import subprocess
from pathlib import Path

import pytest

from lab.node import PROGRAM
from spegel_gossip.cli.main import run_cli
from spegel_gossip.net.wire.keyring import KEY_BYTES, load_keyring


def test_hosts_are_written_shown_and_removed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    where = ["--hosts-dir", str(tmp_path)]
    assert run_cli(["hosts", "write", *where]) == 0
    assert run_cli(["hosts", "write", *where]) == 0
    assert "nothing to change" in capsys.readouterr().out

    assert run_cli(["hosts", "show", "--json", *where]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert [(entry["folder"], entry["state"]) for entry in shown["entries"]] == [("_default", "current")]

    assert run_cli(["hosts", "remove", *where]) == 0
    assert list(tmp_path.iterdir()) == []


def test_a_skipped_file_fails_the_command_unless_lenient(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    theirs = tmp_path / "docker.io" / "hosts.toml"
    theirs.parent.mkdir()
    theirs.write_text("[host\n")

    assert run_cli(["hosts", "write", "--hosts-dir", str(tmp_path)]) == 1
    assert "skipped" in capsys.readouterr().err
    assert run_cli(["hosts", "write", "--lenient", "--hosts-dir", str(tmp_path)]) == 0
    assert "skipped" in capsys.readouterr().err

    assert theirs.read_text() == "[host\n"
    assert (tmp_path / "_default" / "hosts.toml").exists()


@pytest.mark.parametrize("command", ["write", "remove"])
def test_an_unusable_directory_fails_the_command_unless_lenient(tmp_path, capsys, command):
    arguments = ["hosts", command, f"--hosts-dir={tmp_path / 'missing'}"]

    assert run_cli(arguments) == 2
    capsys.readouterr()
    assert run_cli([*arguments, "--lenient"]) == 0
    assert "create or mount" in capsys.readouterr().err


def test_an_operators_own_entry_survives_the_removal_of_marked_entries(tmp_path):
    where = f"--hosts-dir={tmp_path}"
    run_cli(["hosts", "write", where])
    lines = (tmp_path / "_default" / "hosts.toml").read_text().splitlines(keepends=True)
    copied = "".join(line for line in lines if not line.startswith("#"))
    theirs = tmp_path / "docker.io" / "hosts.toml"
    theirs.parent.mkdir()
    theirs.write_text(copied)

    assert run_cli(["hosts", "remove", "--marked-only", where]) == 0

    assert list(tmp_path.iterdir()) == [theirs.parent]
    assert theirs.read_text() == copied


@pytest.mark.parametrize("is_marked", [False, True])
def test_an_entry_is_removed_from_an_unparsable_file(tmp_path, is_marked):
    where, file = f"--hosts-dir={tmp_path}", tmp_path / "_default" / "hosts.toml"
    run_cli(["hosts", "write", where])
    lines = file.read_text().replace('"PULL"', "PULL").splitlines(keepends=True)
    file.write_text("".join(line for line in lines if is_marked or not line.startswith("#")))

    assert run_cli(["hosts", "remove", "--marked-only", where]) == 0
    assert file.exists() is not is_marked
    assert run_cli(["hosts", "remove", where]) == 0
    assert is_marked or file.read_text() == ""


def test_an_entry_that_cannot_be_removed_fails_the_removal(tmp_path, capsys):
    (file := tmp_path / "_default" / "hosts.toml").parent.mkdir()
    file.write_text('[host."http://127.0.0.1:21500"\n')

    assert run_cli(["hosts", "remove", "--marked-only", f"--hosts-dir={tmp_path}"]) == 0
    assert run_cli(["hosts", "remove", f"--hosts-dir={tmp_path}"]) == 1
    assert "may still list the mirror" in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to a group that it is not in")
def test_a_file_of_another_group_is_edited_and_restored_without_capabilities(tmp_path):
    """MicroK8s ships such a file, and the chart's containers drop all capabilities."""
    file = tmp_path / "docker.io" / "hosts.toml"
    file.parent.mkdir()
    file.write_text('server = "https://docker.io"\n')
    file.chmod(0o660)
    os.chown(file, 0, 998)

    def after(command):
        confined = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
        subprocess.run([*confined, PROGRAM, "hosts", command, f"--hosts-dir={tmp_path}"], check=True)
        assert (file.stat().st_gid, stat.S_IMODE(file.stat().st_mode)) == (998, 0o660)
        assert list(file.parent.iterdir()) == [file]
        return file.read_text()

    assert "127.0.0.1:21500" in after("write")
    assert after("remove") == 'server = "https://docker.io"\n'


def test_hosts_name_the_address_by_which_containerd_reaches_the_mirror(tmp_path: Path) -> None:
    where = ["--hosts-dir", str(tmp_path), "--registry-listen", "10.0.0.1:21500"]
    assert run_cli(["hosts", "write", *where, "--mirror-address", "127.0.0.1:5"]) == 0

    assert '."http://127.0.0.1:5"]' in (tmp_path / "_default" / "hosts.toml").read_text()


@pytest.mark.parametrize("command", ["write", "remove", "show"])
def test_a_missing_directory_is_a_config_error(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(["hosts", command, "--hosts-dir", "/missing"]) == 2
    assert "--hosts-dir: /missing" in capsys.readouterr().err


def test_run_can_load_a_generated_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli(["keyring", "new"]) == 0
    printed = capsys.readouterr().out
    file = tmp_path / "key"
    file.write_text(printed)

    assert len(base64.b64decode(printed)) == KEY_BYTES
    assert load_keyring(file).primary == base64.b64decode(printed)


def test_a_key_file_is_private_and_never_overwritten(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "key"

    assert run_cli(["keyring", "new", "--output", str(file)]) == 0
    before = file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert capsys.readouterr().out == ""

    assert run_cli(["keyring", "new", "--output", str(file)]) == 2
    assert file.read_text() == before


def test_an_unreachable_containerd_does_not_fail_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    gone = tmp_path / "containerd.sock"
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(str(gone))
    (tmp_path / "certs.d").mkdir()

    assert run_cli(["hosts", "write", f"--hosts-dir={tmp_path}/certs.d", f"--containerd-address={gone}"]) == 0

    assert "refuses connections: start containerd" in capsys.readouterr().err
    assert (tmp_path / "certs.d" / "_default" / "hosts.toml").exists()
