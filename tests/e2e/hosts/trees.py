"""Reads a hosts directory, to compare it before and after an edit."""

from pathlib import Path


def tree(root: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(root)): path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()
    }
