"""Faults that leave a mirror half alive. Each stays within a limit, cgroup, pipe or mount of its own."""

import itertools
import os
import resource
import signal
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from lab.cgroups import Cgroup, cgroup_of
from lab.process import Process, run, wait_until


@contextmanager
def few_descriptors(pid, free=0):
    used = {int(one.name) for one in Path(f"/proc/{pid}/fd").iterdir()}
    unused = (number for number in itertools.count() if number not in used)
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (next(itertools.islice(unused, free, None)), hard))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))


@contextmanager
def no_new_threads(pid):
    cgroup = Cgroup(f"spegel-gossip-lab-{pid}")  # in a container, this can move the process
    home, limited = cgroup_of(pid, "pids"), cgroup.path("pids")
    try:
        (limited / "pids.max").write_text("0")
        (limited / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(ProcessLookupError):
            (home / "cgroup.procs").write_text(str(pid))
        wait_until(lambda: not (limited / "cgroup.procs").read_text(), what="the cgroup to be empty")
        cgroup.delete()


class LogPipe:
    """Sends a mirror's log through a pipe from its next start on, as container runtimes do."""

    def __init__(self, node):
        self._node, self._path = node, node.directory / "log.pipe"
        os.mkfifo(self._path)
        self._pipe = os.open(self._path, os.O_RDWR | os.O_NONBLOCK)
        self._reader = Process(["grep", "--line-buffered", "--text", ".", str(self._path)], log=node.log)
        node.wrapper = ("sh", "-c", 'exec "$@" 2>"$0"', str(self._path))

    @contextmanager
    def blocked(self):
        self._reader.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._reader.pid, os.WSTOPPED)
        try:
            with suppress(BlockingIOError):
                while True:
                    os.write(self._pipe, b"\n" * 4096)
            yield
        finally:
            self._reader.signal(signal.SIGCONT)

    def close(self):
        self._node.wrapper = ()
        self._reader.kill()
        os.close(self._pipe)
        self._path.unlink()


class StateDisk:
    """A small file system for a mirror's state directory."""

    def __init__(self, node):
        self._path, image = node.directory / "state", node.directory / "state.img"
        self._path.mkdir(exist_ok=True)
        run("mkfs.ext4", "-q", "-N", "64", str(image), "16M")
        run("mount", "-o", "loop", str(image), str(self._path))
        image.unlink()

    @contextmanager
    def hung(self):
        """Block every write. The disk thaws when the shell's input ends, even if the tests are killed."""
        assert self._path.is_mount()
        script = 'trap "" PIPE; fsfreeze --freeze "$0" && { echo frozen; read _; fsfreeze --unfreeze "$0"; }'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["sh", "-c", script, self._path], start_new_session=True, **pipes) as shell:
            assert shell.stdout.readline()
            yield

    @contextmanager
    def without_inodes(self):
        assert self._path.is_mount()
        files = [self._path / f"filler-{number}" for number in range(os.statvfs(self._path).f_ffree)]
        for file in files:
            file.touch()
        yield
        for file in files:
            file.unlink()

    def close(self):
        run("umount", "--lazy", str(self._path))
