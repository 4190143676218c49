"""Runs `fakes.kubectl` in a thread of the test, because starting Python for each call is most of its cost.

The program on the PATH is then a few lines of bash. It sends its arguments here, and runs the reply.
"""

import shlex
import shutil
import socket
import sys
import threading
from contextlib import contextmanager, suppress

from fakes import kubectl

_CLIENT = """#!{bash}
exec 3<>/dev/tcp/127.0.0.1/{port}
printf '%s\\0' $# "$@" >&3
IFS= read -r -d '' reply <&3
exec 3>&-
eval "$reply"
"""


@contextmanager
def serving_kubectl(program, describe_cluster):
    """Write `program`, and answer its calls about the cluster that `describe_cluster` returns."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        program.write_text(_CLIENT.format(bash=shutil.which("bash"), port=listener.getsockname()[1]))
        program.chmod(0o755)
        thread = threading.Thread(target=_serve, args=(listener, describe_cluster))
        thread.start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def _serve(listener, describe_cluster):
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with connection, suppress(ConnectionError):  # A test may kill the client.
            connection.sendall(f"{_reply(describe_cluster(), _receive(connection))}\0".encode())


def _receive(connection):
    received, words = b"", []
    while not words or len(words) <= int(words[0]):
        if not (more := connection.recv(65_536)):
            raise ConnectionAbortedError
        received += more
        words = received.split(b"\0")[:-1]
    return [word.decode() for word in words[1:]]


def _reply(cluster, arguments):
    """Return the shell commands that behave like this call of kubectl."""
    if kubectl.needs_process(cluster, arguments):
        return f'exec {shlex.join([sys.executable, "-IS", kubectl.__file__])} "$@"'
    try:
        return f"printf %s {shlex.quote(kubectl.respond(cluster, arguments))}"
    except SystemExit as failure:
        return f"printf '%s\\n' {shlex.quote(failure.code)} >&2; exit 1"
