"""Simulates the changes that Spegel's init container and uninstall hook make to a node's certs.d."""

import shutil
from pathlib import Path

from kubelab.node import KubeNode
from lab.registry import HOST

BACKUP = "_backup"
_PORT = 30020


class Spegel:
    """Spegel's file changes on one node, with `prependExisting`. No Spegel process runs."""

    def __init__(self, node: KubeNode) -> None:
        self._node = node

    @property
    def _top(self) -> Path:
        return self._node.machine.path(self._node.runtime.hosts)

    def start(self) -> None:
        """Simulate a pod start. Existing files are backed up the first time, and deleted after that."""
        backup = self._top / BACKUP
        if not backup.exists():
            backup.mkdir()
            for found in self._others():
                found.rename(backup / found.name)
        self._clear()
        # Spegel appends the original file's hosts after its own.
        existing = self.found().partition("\n\n")[2]
        folder = self._top / HOST
        folder.mkdir()
        (folder / "hosts.toml").write_text(
            f"server = 'https://{HOST}'\n\n[host.'http://{self._node.address}:{_PORT}']\n"
            f"capabilities = ['pull', 'resolve']\ndial_timeout = '200ms'\n\n{existing}"
        )

    def found(self) -> str:
        """Return the registry's original hosts.toml from Spegel's backup."""
        return (self._top / BACKUP / HOST / "hosts.toml").read_text()

    def uninstall(self) -> None:
        """Simulate the uninstall hook, which restores the backup."""
        self._clear()
        for saved in (self._top / BACKUP).iterdir():
            saved.rename(self._top / saved.name)
        (self._top / BACKUP).rmdir()

    def _clear(self) -> None:
        for entry in self._others():
            shutil.rmtree(entry)

    def _others(self) -> list[Path]:
        return [one for one in self._top.iterdir() if one.name != BACKUP]
