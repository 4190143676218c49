"""A slow disk and a slow decompressor for each node, so that nodes do not compete for the machine's CPUs.

Both mostly sleep. Their programs are in `paced`, and need only the standard library.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lab.node import Node
from lab.process import Process, run, wait_until

_PROGRAMS = Path(__file__).with_name("paced")
_PYTHON = (str(Path(sys.executable).resolve()), "-I", "-S")
_DISK_SIZE = "4G"


class PacedDecompressor:
    """An `igzip` in `directory`, each run of which reads a fixed number of compressed bytes a second.

    containerd looks for that program in its PATH once, at its first gzipped layer. `seen_as` is the
    directory's path for a containerd that has other mounts.
    """

    def __init__(self, directory: Path, bytes_a_second: float, *, seen_as: Path | None = None) -> None:
        self._directory, self._seen_as = directory, seen_as or directory
        self._log = directory / "igzip.log"
        directory.mkdir(exist_ok=True)
        shutil.copy(_PROGRAMS / "igzip.py", directory)
        self.forget()
        self.pace(bytes_a_second)

    def pace(self, bytes_a_second: float) -> None:
        """Set the rate of the runs that begin from now on."""
        script, log = (str(self._seen_as / name) for name in ("igzip.py", self._log.name))
        command = shlex.join([*_PYTHON, script, str(bytes_a_second), log])
        for name in ("igzip", "unpigz"):  # containerd 1.x looks only for the second
            program = self._directory / name
            program.write_text(f"#!/bin/sh\nexec {command}\n")
            program.chmod(0o755)

    def unpacked_bytes(self) -> int:
        """Return the compressed bytes that all runs have read since the last `forget`."""
        return sum(map(int, self._log.read_text().split()))

    def forget(self) -> None:
        self._log.write_text("")


@contextmanager
def slow_device(image: Path, bytes_a_second: float) -> Iterator[tuple[str, Process]]:
    """Return a block device that writes to `image` at a fixed rate, and the process that does the writes.

    The device is a loop over a FUSE file, because cgroup v1 does not limit the kernel's writeback.
    `paced/disk.py` has its other controls.
    """
    with ExitStack() as stack:
        argv = (*_PYTHON, str(_PROGRAMS / "disk.py"), str(bytes_a_second), str(image))
        server = Process(argv, log=image.with_suffix(".log"))
        stack.callback(server.kill)
        wait_until(
            lambda: os.path.ismount(image),
            what=f"FUSE to mount {image}",
            logs=[server.log],
            still_possible=server.is_running,
        )
        stack.callback(run, "umount", "--lazy", str(image))
        # Without direct I/O, the loop device would send each page as a request of its own.
        device = run("losetup", "--find", "--show", "--direct-io=on", str(image)).strip()
        stack.callback(run, "losetup", "--detach", device)
        yield device, server


@contextmanager
def slow_disk(point: Path, bytes_a_second: float) -> Iterator[None]:
    """Mount an empty ext4 on a `slow_device`. As on a real disk, only a flush waits for it."""
    image = point.with_suffix(".ext4")
    point.mkdir()
    run("mkfs.ext4", "-q", "-b", "4096", str(image), _DISK_SIZE)
    with slow_device(image, bytes_a_second) as (device, _), ExitStack() as stack:
        run("mount", "-o", "noinit_itable", device, str(point))
        stack.callback(run, "umount", "--lazy", str(point))
        yield


@contextmanager
def paced(node: Node, *, disk_rate: float, unpack_rate: float) -> Iterator[PacedDecompressor]:
    """Give a node a slow decompressor, and an empty slow disk for containerd's root and the mirror's state.

    The rates are in bytes a second. containerd is stopped at both ends of the block, so start it inside.
    """
    disk, programs = node.directory / "disk", node.directory / "bin"
    node.containerd.delete()
    node.containerd.environment = {"PATH": f"{programs}:{os.environ['PATH']}"}
    with slow_disk(disk, disk_rate), ExitStack() as stack:
        for point in (node.containerd.root, node.directory / "state"):
            for directory in (point, disk / point.name):
                directory.mkdir(mode=0o700, exist_ok=True)
            run("mount", "--bind", str(disk / point.name), str(point))
            stack.callback(run, "umount", "--lazy", str(point))
        stack.callback(node.containerd.kill)
        stack.callback(node.end)
        yield PacedDecompressor(programs, unpack_rate)


def flush(node: Node) -> None:
    """Wait until the disk with containerd's root has written everything."""
    run("sync", "--file-system", str(node.containerd.root))
