"""Records what a mirror's pod does, from outside the pod. Each action is one line of text.

A proxy stands in for containerd's socket, strace follows the pod's processes, and the registry's servers note
each connection and lookup. None of them relies on the mirror's log or metrics.
"""

import os
import re
import signal
import socket
from contextlib import suppress
from pathlib import Path

import grpc

from lab.containerd_proxy import ContainerdProxy
from lab.node import PROGRAM
from lab.process import wait_until
from spegel_gossip.stores.containerd.api import content_pb2, cri_pb2, leases_pb2
from twin.internet import Internet
from twin.nodes import TwinNode

_READING_CALL = re.compile(r"/(List\w*|Get|Info|\w*Status|Read|Subscribe|Version|Plugins|Server)$")
_SUBJECTS = {
    "Content/Update": lambda data: content_pb2.UpdateRequest.FromString(data).update_mask.paths,
    "Content/Write": lambda data: [_describe_write(content_pb2.WriteContentRequest.FromString(data))],
    "Content/Abort": lambda data: [content_pb2.AbortRequest.FromString(data).ref],
    "Leases/Create": lambda data: [leases_pb2.CreateRequest.FromString(data).id],
    "Leases/Delete": lambda data: [leases_pb2.DeleteRequest.FromString(data).id],
    "ImageService/PullImage": lambda data: [cri_pb2.PullImageRequest.FromString(data).image.image],
}


def _describe_write(request):
    return f"{len(request.data)} bytes"


class RecordingProxy(ContainerdProxy):
    """Records all calls that do more than read."""

    def __init__(self, address, containerd):
        self.actions = []
        super().__init__(address, containerd, self._record)

    def _record(self, method, requests, _context):
        name = method.rpartition(".")[2]
        with suppress(grpc.RpcError):  # The mirror has cancelled the call.
            for request in requests:
                if not _READING_CALL.search(name):
                    subjects = _SUBJECTS.get(name, lambda _data: [])(request) or ["anything"]
                    self.actions.extend(f"calls {name} for {subject}" for subject in subjects)
                yield request


_SYSCALLS = (
    "/^(open|creat|mk|rm|unlink|rename|link|symlink|truncate|f?l?ch(mod|own)|f?utime|l?(set|remove)xattr|mount"
    "|exec|bind|connect|send(to|m))"
)
"""All that can change a path, start a program or name an address."""

_SYSCALL = re.compile(r"\d+ +(?P<name>\w+)\((?P<arguments>.*)\) += (?P<result>.*)")
_ADDRESS = re.compile(r'port=htons\((?P<port>\d+)\).*?"(?P<host>[^"]+)"|sun_path=@?"(?P<path>[^"]+)"')
_PATH = re.compile(r'(?:<(?P<directory>/[^>]*)>, )?"(?P<name>[^"]*)"')


def describe_syscall(line):
    """Return the actions in a line of strace's output. An attempt to reach an address counts too."""
    if not (call := _SYSCALL.match(line)):
        return []
    name, arguments, has_failed = call["name"], call["arguments"], call["result"].startswith("-1")
    if name in {"bind", "connect"} or name.startswith("send"):
        if not (to := _ADDRESS.search(arguments)) or (to["path"] and has_failed):
            return []
        verb = "binds" if name == "bind" else "contacts"
        return [f"{verb} {to['path'] or to['host'] + ':' + to['port']}"]
    is_read = name.startswith("open") and not re.search("O_WRONLY|O_RDWR|O_CREAT|O_TRUNC", arguments)
    if has_failed or is_read:
        return []
    paths = [str(Path(one["directory"] or "/", one["name"])) for one in _PATH.finditer(arguments)]
    if name.startswith("exec"):
        return [f"runs {paths[0]}"]
    return [f"writes {path}" for path in (paths[-1:] if name.startswith("symlink") else paths)]


class ObservedNode(TwinNode):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._proxy = None
        self._traces = {}
        """For each run of a container, strace's file and the number of its lines that have been taken."""

    def take_actions(self):
        """Return the actions since the last call."""
        actions = []
        while self._proxy and self._proxy.actions:
            actions.append(self._proxy.actions.pop(0))
        for trace, taken in self._traces.items():
            # What precedes the program is the work of a container runtime.
            text = trace.read_text() if trace.exists() else ""
            lines = text.partition(f'execve("{PROGRAM}"')[2].split("\n")[:-1]
            self._traces[trace] = len(lines)
            actions += [action for line in lines[taken:] for action in describe_syscall(line)]
        return [re.sub(r"\S*/pod/\w+(?=/)", "", action).replace(self.address, "NODE") for action in actions]

    def skip_a_day(self):
        """Make every timer of up to a day expire. The mirror takes that for a suspended machine."""

        def jumps():
            lines = self.log.read_text().splitlines()
            return sum(bool("was frozen" in line and re.search(r"seconds\W+86\d{3}", line)) for line in lines)

        before = jumps()
        os.kill(self._main_pid(), signal.SIGRTMIN)
        wait_until(lambda: jumps() > before, what="the mirror's clock to jump", logs=[self.log])

    def stop(self):
        os.kill(self._main_pid(), signal.SIGTERM)
        return self.process.wait()

    def delete(self):
        self.end()
        if self._proxy is not None:
            self._proxy.close()
        super().delete()

    def _main_pid(self):
        """strace starts unshare, whose child is the container's first process."""
        pid = self.process.pid
        for _ in range(2):
            (pid,) = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return pid

    def _container(self, container, volumes):
        sockets, trace = self.directory / "proxy", self.directory / f"trace-{len(self._traces)}"
        if self._proxy is None:
            sockets.mkdir()
            self._proxy = RecordingProxy(sockets / self.containerd.socket.name, self.containerd.socket)
        self._traces[trace] = 0
        clock = {"name": "PYTHONPATH", "value": str(Path(__file__).with_name("clock"))}
        argv = super()._container(
            container | {"env": [*container["env"], clock]}, volumes | {"containerd": sockets}
        )
        flags = ["-fqqy", "-s0", "--seccomp-bpf", f"--trace={_SYSCALLS}", "--status=successful,failed"]
        return ["strace", *flags, "-o", str(trace), "setpriv", "--pdeathsig", "KILL", *argv]


class ObservedInternet(Internet):
    """Also records what no request shows: connections that send nothing, and lookups of unknown names."""

    def __init__(self, *arguments):
        self.actions = []
        super().__init__(*arguments)

    def _host(self, name):
        if (host := super()._host(name)) is None:
            self.actions.append(f"looks up {name}")
        return host

    def _connection(self, node, host, connection):
        if connection.recv(1, socket.MSG_PEEK):
            super()._connection(node, host, connection)
        else:
            self.actions.append(f"connects to the {host.role} and sends nothing")
