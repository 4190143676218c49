import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fakes.virtual_time import SleepingTime
from lab.ports import free_port
from lab.process import wait_until
from spegel_gossip.cli import cleanup
from spegel_gossip.cli.main import run_cli
from spegel_gossip.cli.output import print_line
from spegel_gossip.kube.daemonset import wait_for_deletion
from spegel_gossip.net.api_server import ApiRequestError

PROGRAM = Path(sys.executable).with_name("spegel-gossip")


@contextmanager
def cleaned(certs: Path, state: Path, port: int, *more: str) -> Iterator[subprocess.Popen[str]]:
    where = ["--hosts-dir", str(certs), "--state-dir", str(state)]
    argv = [
        str(PROGRAM),
        "cleanup",
        "node",
        *where,
        "--remove-state",
        "--answer",
        f"[127.0.0.1]:{port}",
        *more,
    ]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_cleanup_listens_only_when_done_and_exits_on_a_signal(tmp_path: Path) -> None:
    certs, state = tmp_path / "certs.d", tmp_path / "state"
    certs.mkdir()
    state.mkdir()
    (state / "members.json").write_text("1")
    assert run_cli(["hosts", "write", "--hosts-dir", str(certs)]) == 0
    port = free_port()

    with cleaned(certs, state, port) as process:
        assert run_cli(["cleanup", "wait", "--nodes", f"127.0.0.1:{port}", "--timeout", "30"]) == 0

        assert list(certs.iterdir()) == []
        assert list(state.iterdir()) == []
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0


def test_cleanup_changes_nothing_while_a_mirror_runs(tmp_path: Path) -> None:
    certs, state, port = tmp_path / "certs.d", tmp_path / "state", free_port()
    for directory in (certs, state):
        directory.mkdir()
    assert run_cli(["hosts", "write", "--hosts-dir", str(certs)]) == 0

    with (
        socket.create_server(str(state / "admin.sock"), family=socket.AF_UNIX) as admin,
        cleaned(certs, state, port),
    ):
        admin.settimeout(30)
        admin.accept()[0].close()  # the command has detected a running mirror
        assert (certs / "_default" / "hosts.toml").exists()
        admin.close()

        wait_until(lambda: not [*certs.iterdir(), *state.iterdir()], what="the node to be cleaned")


@pytest.fixture
def damaged_hosts(tmp_path):
    """A hosts.toml that lists the mirror without markers, and that the mirror refuses to edit."""
    handler = signal.getsignal(signal.SIGTERM)
    file = tmp_path / "certs.d" / "registry.test" / "hosts.toml"
    file.parent.mkdir(parents=True)
    file.write_text('[host."http://127.0.0.1:21500"]\ncapabilities = [\n')
    yield file
    signal.signal(signal.SIGTERM, handler)


@pytest.mark.parametrize(("directory", "exit_code"), [("certs.d", 1), ("missing", 2)])
def test_a_failed_step_fails_the_cleanup_after_the_other_steps(tmp_path, damaged_hosts, directory, exit_code):
    (tmp_path / "members.json").write_text("1")
    where = [f"--hosts-dir={tmp_path / directory}", f"--state-dir={tmp_path}"]

    assert run_cli(["cleanup", "node", *where, "--remove-state"]) == exit_code
    assert not (tmp_path / "members.json").exists()


def test_a_node_answers_only_once_its_hosts_file_is_restored(tmp_path, damaged_hosts, monkeypatch):
    def repair():
        damaged_hosts.write_text(damaged_hosts.read_text() + '"pull", "resolve"]\noverride_path = false\n')

    monkeypatch.setattr(cleanup, "time", SleepingTime(on_sleep=repair))
    where = [f"--hosts-dir={tmp_path}/certs.d", f"--state-dir={tmp_path}"]

    # The taken port ends the command at the moment when it would answer.
    with socket.create_server(("127.0.0.1", 0)) as taken:
        run_cli(["cleanup", "node", *where, f"--answer=127.0.0.1:{taken.getsockname()[1]}"])

    assert not any("21500" in file.read_text() for file in tmp_path.rglob("hosts.toml"))


def test_only_the_daemonsets_deletion_ends_the_wait(monkeypatch):
    answers = [ApiRequestError("403"), True, ApiRequestError("timeout"), True, False, True]
    monkeypatch.setattr(time, "sleep", lambda _: None)

    def exists():
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        return answer

    wait_for_deletion("images/mirror", exists, print_line)

    assert answers == [True]


def test_keep_hosts_leaves_hosts_files_alone(tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir()
    (state / "members.json").write_text("1")
    port = free_port()

    # With --keep-hosts, the hosts directory need not be mounted.
    with cleaned(tmp_path / "nowhere", state, port, "--keep-hosts"):
        assert run_cli(["cleanup", "wait", "--nodes", f"127.0.0.1:{port}", "--timeout", "30"]) == 0
        assert list(state.iterdir()) == []


def test_cleanup_waits_for_a_mirror_with_a_custom_admin_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, path, port = tmp_path / "state", str(tmp_path / "a.sock"), free_port()
    state.mkdir()
    (state / "members.json").write_text("1")
    monkeypatch.setenv("SPEGEL_GOSSIP_ADMIN_SOCKET", path)

    with (
        socket.create_server(path, family=socket.AF_UNIX) as admin,
        cleaned(tmp_path / "nowhere", state, port, "--keep-hosts"),
    ):
        admin.settimeout(30)
        admin.accept()[0].close()
        assert (state / "members.json").exists()
        admin.close()
        wait_until(lambda: not (state / "members.json").exists(), what="the state to be removed")


def test_a_busy_answer_port_is_reported_with_its_flag(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        argv = [
            str(PROGRAM),
            "cleanup",
            "node",
            "--keep-hosts",
            f"--state-dir={tmp_path}",
            "--answer",
            address,
        ]
        result = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)

    assert f"--answer: cannot listen on {address} (Address already in use)" in result.stderr
    assert result.returncode == 1


def test_a_malformed_answer_address_is_reported_with_its_flag(tmp_path, capsys):
    assert run_cli(["cleanup", "node", "--keep-hosts", f"--state-dir={tmp_path}", "--answer=21503"]) == 2
    assert "--answer: '21503' is not ADDRESS:PORT" in capsys.readouterr().err
