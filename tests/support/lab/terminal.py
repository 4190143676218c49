"""Pastes text into root's shell, in a throwaway root that has copies of a few programs and no mounts."""

import re
import shutil
import subprocess
from pathlib import Path

from lab.process import run
from lab.rights import UNSHARE

_PROGRAMS = (
    "base64 basename bash cat cp dd dirname find grep install ln mkdir mktemp mv openssl rm rmdir sed sh "
    "sort tar tee touch truncate xargs zsh"
)
SHELLS = {
    "bash": ("--norc", "--noediting"),
    "zsh": ("--no-rcs", "--no-zle", "--no-prompt-sp", "--no-prompt-cr"),
}
"""The options with which each shell keeps its defaults, and reads from a pipe."""

_DATA_DIRECTORIES = ("etc", "opt", "root", "tmp", "var")


class Terminal:
    def __init__(self, root: Path) -> None:
        self.root = root
        programs = [shutil.which(name, path="/usr/bin:/bin") for name in _PROGRAMS.split()]
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", *programs))
        for path in {*programs, *libraries}:
            self.path(path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, self.path(path))
        self.write({"/dev/null": "", "/usr/openssl.cnf": ""})

    def path(self, name: str) -> Path:
        return self.root / name.lstrip("/")

    def reset(self, files: dict[str, str]) -> None:
        for name in _DATA_DIRECTORIES:
            shutil.rmtree(self.path(name), ignore_errors=True)
            self.path(name).mkdir()
        self.write(files)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            self.path(name).parent.mkdir(parents=True, exist_ok=True)
            self.path(name).write_text(text)

    def files(self) -> dict[str, str]:
        paths = [path for name in _DATA_DIRECTORIES for path in self.path(name).rglob("*")]
        return {f"/{path.relative_to(self.root)}": path.read_text() for path in paths if path.is_file()}

    def paste(self, text: str, shell: str) -> str:
        """Return the output. The shell starts in /root, and goes on after a line that fails."""
        isolated = [*UNSHARE, "--net", "--pid", "--kill-child", "chroot"]
        result = subprocess.run(
            [*isolated, self.root, shell, *SHELLS[shell], "-i"],
            input=f"trap 'echo ended' EXIT; cd\n{text}\n",
            env={
                "PATH": "/usr/bin:/bin:/usr/sbin",
                "HOME": "/root",
                "HISTFILE": "",
                "OPENSSL_CONF": "/usr/openssl.cnf",
            },
            capture_output=True,
            errors="replace",
            timeout=60,
            check=False,
            start_new_session=True,
        )
        assert result.stdout.endswith("ended\n"), result.stderr
        return result.stdout.removesuffix("ended\n")
