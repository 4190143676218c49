"""A copy of the checkout, on which a test does the publisher's job."""

import re
import shutil
import subprocess
from pathlib import Path

from spegel_gossip.version import __version__

_ROOT = Path(__file__).resolve().parents[3]
_UNTRACKED = shutil.ignore_patterns(
    ".git", ".venv", ".tools", ".hypothesis", "*_cache", "__pycache__", "dist"
)

ENTRY = "- An entry that links to [a page](docs/tasks/upgrade.md#rolling-back).\n"


class Checkout:
    """Its changelog calls the version unreleased, and has `ENTRY` as that version's first entry."""

    def __init__(self, path: Path) -> None:
        self.path = shutil.copytree(_ROOT, path, symlinks=True, ignore=_UNTRACKED)
        heading = f"## {__version__}"
        self.edit("CHANGELOG.md", rf"^{re.escape(heading)}\b.*", f"{heading} (unreleased)\n\n{ENTRY.strip()}")

    def read(self, name: str) -> str:
        return (self.path / name).read_text()

    def edit(self, name: str, pattern: str, replacement: str) -> None:
        text, count = re.subn(pattern, replacement, self.read(name), flags=re.MULTILINE)
        assert count, f"{name} has no {pattern}"
        (self.path / name).write_text(text)

    def files(self) -> dict[str, bytes]:
        paths = [one for one in self.path.rglob("*") if one.is_file() and "__pycache__" not in one.parts]
        return {str(one.relative_to(self.path)): one.read_bytes() for one in paths}

    def make_release(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        argv = ["sh", self.path / "scripts/make", "release", *arguments]
        return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=120)

    def prepare(self, *arguments: str) -> None:
        done = self.make_release(*arguments)
        assert done.returncode == 0, done.stderr
