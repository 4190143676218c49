"""A machine made of namespaces: its own network, mounts, processes, host name and cgroups."""

import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from lab.cgroups import Cgroup
from lab.network import Namespace
from lab.process import WAIT_TIMEOUT, Process, run, tail, wait_until

BIN = Path("/opt/kubelab/bin")
_BOOT = Path(__file__).with_name("machine.sh")

_PLAIN = ("var/lib/containerd", "var/lib/kubelet", "var/lib/rancher", "var/log")
"""Directories kept off the overlay, because containerd's overlay snapshots cannot be stacked on it."""

# What a kubelet sets when it starts (setupKernelTunables in pkg/kubelet/cm).
_SYSCTLS = {
    "vm/overcommit_memory": "1",
    "vm/panic_on_oom": "0",
    "kernel/panic": "10",
    "kernel/panic_on_oops": "1",
    "kernel/keys/root_maxkeys": "1000000",
    "kernel/keys/root_maxbytes": "25000000",
}
# Records a program's PID in the machine's namespace.
_AS_DAEMON = ("sh", "-c", 'echo $$ >"/run/programs/$0"; exec "$@"')


class Machine:
    """A simulated machine. Its disk is a directory that survives `power_off` and is removed by `delete`."""

    def __init__(self, name: str, namespace: Namespace, directory: Path, cgroup: Cgroup) -> None:
        self.name = name
        self.namespace = namespace
        self.directory = directory
        self._cgroup = cgroup
        self._init: Process | None = None
        self._init_pid = 0
        self._daemons: dict[str, Process] = {}

    def prepare(self, binds: Mapping[Path, Path], *, writable: Sequence[str] = ()) -> None:
        """Create the machine's disk: an overlay of the host's files, plus the bind mounts in `binds`.

        The overlay covers /etc, /opt, /var and the top-level directories in `writable`.
        """
        for top in ("etc", "opt", "var", *writable):
            (self.directory / "upper" / top).mkdir(parents=True)
            (self.directory / "work" / top).mkdir(parents=True)
        for path in (*_PLAIN, "tmp"):
            (self.directory / path).mkdir(parents=True)
        (self.directory / "tmp").chmod(0o1777)
        for setting, value in _SYSCTLS.items():
            file = self.directory / "sysctl" / setting
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(value + "\n")
        for target, source in binds.items():
            point = self._on_disk(target)
            point.parent.mkdir(parents=True, exist_ok=True)
            point.mkdir(exist_ok=True) if source.is_dir() else point.touch()
        lines = [f"{source} {target}\n" for target, source in binds.items()]
        (self.directory / "binds").write_text("".join(lines))
        self.write(Path("/etc/hostname"), f"{self.name}\n")
        self.write(Path("/etc/machine-id"), f"{os.urandom(16).hex()}\n")

    @property
    def is_running(self) -> bool:
        """Whether the machine is powered on."""
        return self._init_pid != 0

    def path(self, path: Path) -> Path:
        """Where a file of the running machine is on the host."""
        return Path(f"/proc/{self._init_pid}/root") / path.relative_to("/")

    def write(self, path: Path, text: str) -> None:
        """Write a file under /etc, /opt or /var, whether or not the machine is running."""
        self._made(path).write_text(text)

    def copy(self, source: Path, path: Path) -> None:
        """Copy a file from the host to the machine, under the same rules as `write`."""
        shutil.copy(source, self._made(path))

    def _made(self, path: Path) -> Path:
        file = self.path(path) if self.is_running else self._on_disk(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        return file

    def begin_boot(self) -> None:
        """Start booting the machine, without waiting."""
        unshare = ("unshare", "--cgroup", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child")
        boot = (
            "bash",
            str(_BOOT),
            str(self.directory),
            self.name,
            str(BIN / "pause"),
            ",".join(_PLAIN),
            *self._cgroup.hierarchies,
        )
        argv = (
            "nsenter",
            f"--net=/run/netns/{self.namespace.name}",
            *unshare,
            "--propagation",
            "private",
            *boot,
        )
        self._cgroup.create()
        self._init = Process(self._cgroup.argv(*argv), log=self.directory / "boot.log")

    def wait_booted(self) -> None:
        """Wait until the machine's init process is running."""
        init = self._init
        if init is None:
            raise RuntimeError(f"machine {self.name} was not switched on")

        def is_booted() -> bool:
            for child in Path(f"/proc/{init.pid}/task/{init.pid}/children").read_text().split():
                with suppress(OSError):
                    if Path(f"/proc/{child}/exe").readlink().name == "pause":
                        self._init_pid = int(child)
            return self.is_running

        wait_until(
            is_booted,
            what=f"machine {self.name} to boot",
            logs=[init.log],
            still_possible=init.is_running,
        )
        self._cgroup.delegate()

    def run(self, *argv: str, timeout: float = WAIT_TIMEOUT) -> str:
        """Run a command on the machine and return its output."""
        return run(*self._argv(*argv), timeout=timeout)

    def start(self, name: str, *argv: str) -> Process:
        """Start a background program. `name` identifies it to `stop` and `is_up`."""
        log = self.directory / f"{name}.log"
        self._daemons[name] = process = Process(self._argv(*_AS_DAEMON, name, *argv), log=log)
        return process

    def is_up(self, name: str) -> bool:
        """Whether the named background program is running."""
        return name in self._daemons and self._daemons[name].is_running()

    def stop(self, name: str) -> None:
        """Send SIGTERM to the named background program, if it is running."""
        process = self._daemons.pop(name, None)
        if process is None or not process.is_running():
            return
        # The parent is nsenter, which forwards no signal.
        self.run("sh", "-c", f"kill -TERM $(cat /run/programs/{name})")
        process.wait()

    def power_off(self) -> None:
        """Simulate a power cut by killing all of the machine's processes, which also removes its mounts."""
        if self._init_pid:
            with suppress(ProcessLookupError):
                os.kill(self._init_pid, signal.SIGKILL)
        for process in (*self._daemons.values(), *([self._init] if self._init else [])):
            process.kill()
        self._cgroup.delete()
        self._daemons.clear()
        self._init = None
        self._init_pid = 0

    def delete(self) -> None:
        """Power the machine off and delete its disk, keeping only the logs."""
        self.power_off()
        for part in ("upper", "work", "var", "tmp"):
            shutil.rmtree(self.directory / part, ignore_errors=True)

    @property
    def logs(self) -> list[Path]:
        """The log files of the machine's programs."""
        containerd = self.directory / "var/lib/rancher/k3s/agent/containerd/containerd.log"
        return [*sorted(self.directory.glob("*.log")), *([containerd] if containerd.exists() else [])]

    def describe(self) -> str:
        """Return the tail of each log."""
        return "\n".join(tail(log) for log in self.logs)

    def _on_disk(self, path: Path) -> Path:
        inside = path.relative_to("/")
        is_plain = any(inside.is_relative_to(one) for one in _PLAIN)
        return self.directory / inside if is_plain else self.directory / "upper" / inside

    def _argv(self, *argv: str) -> list[str]:
        spaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--wd=/")
        environment = (f"PATH={BIN}:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root")
        target = ("nsenter", "--target", str(self._init_pid), *spaces)
        # With systemd's mount option nsdelegate, a process can enter the cgroup only before its namespace.
        return self._cgroup.argv(*target, "--", "env", "--ignore-environment", *environment, *argv)
