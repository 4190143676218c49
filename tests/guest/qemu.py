"""A virtual machine on a lab's bridge. It is emulated, so it needs no KVM.

The guest's clock counts instructions. A slow host therefore trips no timeout inside the guest, but that clock
falls behind the host's.
"""

import base64
import select
import shlex
import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

from guest.disk import CHECKOUT, kernel
from lab.network import Network
from lab.process import CommandError, Process, run, tail, wait_until

QEMU = "qemu-system-x86_64"
ADDRESS = "10.77.0.100"
PYTHON = f"env PYTHONPATH={CHECKOUT}/tests:{CHECKOUT}/tests/support:/opt/pytest /opt/venv/bin/python"
_ANSWER_TIMEOUT = 3600
_KERNEL_OPTIONS = "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off cryptomgr.notests"


class Guest:
    """A context manager that boots a disk, and cuts the power afterwards."""

    def __init__(self, network: Network, disk: Path) -> None:
        self._bridge = network.bridge_namespace
        self._disk = disk
        self._console = disk.with_name("console.log")

    def __enter__(self) -> Self:
        run("ip", "-n", self._bridge, "tuntap", "add", "tap0", "mode", "tap")
        run("ip", "-n", self._bridge, "link", "set", "tap0", "master", "br0", "up")
        path = self._disk.with_name("shell.sock")
        with ExitStack() as stack, socket.create_server(str(path), family=socket.AF_UNIX) as listener:
            qemu = Process(self._argv(path), log=self._console)
            stack.callback(qemu.kill)
            wait_until(
                lambda: bool(select.select([listener], [], [], 0)[0]),
                what="QEMU to start",
                logs=[self._console],
                still_possible=qemu.is_running,
            )
            self._shell = stack.enter_context(listener.accept()[0])
            self._shell.settimeout(_ANSWER_TIMEOUT)
            self._lines = stack.enter_context(self._shell.makefile("rb"))
            self._wait_booted()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, script: str) -> str:
        """Run shell commands as root in the checkout, and return their output. Raises CommandError."""
        command = f"cd {CHECKOUT}; sh -ec {shlex.quote(script)} </dev/null >/run/output 2>&1"
        self._shell.sendall(f'{command}; echo "$?:$(base64 -w0 /run/output)"\n'.encode())
        status, encoded = self._read_line().split(b":")
        output = base64.b64decode(encoded).decode(errors="replace")
        if int(status):
            raise CommandError([script], int(status), output)
        return output.strip()

    def write(self, path: str, text: str) -> None:
        self.run(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} >{path}")

    def wait_for(self, command: str) -> None:
        """Repeat a command until it succeeds, for two minutes of the guest's time."""
        self.run(f"timeout 120 sh -c {shlex.quote(f'until {command}; do sleep 1; done')}")

    def reboot(self) -> None:
        self._shell.sendall(b"systemctl reboot\n")
        self._wait_booted()

    def _wait_booted(self) -> None:
        while not self._read_line().endswith(b"booted\n"):
            pass
        self.run("systemctl is-system-running --wait || true")

    def _read_line(self) -> bytes:
        with suppress(TimeoutError):
            if line := self._lines.readline():
                return line
        raise TimeoutError(f"the guest does not answer\n{tail(self._console)}")

    def _argv(self, shell: Path) -> list[str]:
        return [
            *("ip", "netns", "exec", self._bridge, QEMU, "-nodefaults", "-display", "none"),
            *("-accel", "tcg", "-icount", "shift=0,sleep=on", "-cpu", "Westmere", "-m", "3072"),
            *("-kernel", str(kernel()), "-append", f"{_KERNEL_OPTIONS} ADDRESS={ADDRESS}/16"),
            # NVMe and ext4 are built into the kernel.
            *("-drive", f"file={self._disk},format=raw,if=none,id=disk,cache=unsafe"),
            *("-device", "nvme,drive=disk,serial=1", "-device", "virtio-rng-pci"),
            *("-netdev", "tap,id=lab,ifname=tap0,script=no,downscript=no"),
            *("-device", "virtio-net-pci,netdev=lab,romfile="),
            *("-serial", "stdio", "-serial", f"unix:{shell}"),
        ]
