import http.client
import json
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from lab.ports import free_port
from lab.process import WAIT_TIMEOUT, wait_until
from lab.rights import UNSHARE, needs_namespaces
from spegel_gossip.node.watchdog import EXIT_SIGNAL

AS_PID_1 = ("--pid", "--kill-child", "--mount-proc")


@contextmanager
def stuck_server(*wrapper, exit_timeout):
    port = free_port()
    argv = [
        *wrapper,
        sys.executable,
        Path(__file__).with_name("stuck_server.py"),
        str(port),
        str(exit_timeout),
    ]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as process:
        try:
            yield process, port
        finally:
            process.kill()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def assert_released(port, how):
    wait_until(lambda: is_listening(port), what="the server to listen")
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)) as connection:
        connection.request("GET", how)
        # A reset would raise ConnectionResetError.
        with pytest.raises(http.client.IncompleteRead) as ended:
            connection.getresponse().read()
    assert ended.value.partial == b"half"
    assert not is_listening(port)


def next_stack(process):
    return next(line["stack"] for line in map(json.loads, process.stderr) if "stack" in line)


def test_a_blocked_loop_releases_its_clients_and_serves_again_afterwards():
    with stuck_server(exit_timeout=WAIT_TIMEOUT) as (process, port):
        for how in ("/read", "/read-with-gil"):
            assert_released(port, how)
            assert "get_stuck" in next_stack(process)
            process.stdin.write(b".")


@needs_namespaces(*AS_PID_1)
@pytest.mark.parametrize("how", ["/compute-with-gil", "/read"])
def test_a_loop_that_stays_stuck_ends_the_process_even_as_pid_1(how):
    with stuck_server(*UNSHARE, *AS_PID_1, exit_timeout=0.3) as (process, port):
        assert_released(port, how)
        assert "get_stuck" in next_stack(process)
        assert process.wait(WAIT_TIMEOUT) == EXIT_SIGNAL


def test_a_stopped_process_is_not_ended():
    with stuck_server(exit_timeout=0.1) as (process, port):
        assert_released(port, "/stop")
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        process.send_signal(signal.SIGCONT)
        wait_until(
            lambda: is_listening(port), what="the server", still_possible=lambda: process.poll() is None
        )
