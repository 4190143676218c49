"""The files of a layer. They stay in memory, so the host's users, umask and file system play no part."""

import fnmatch
import importlib.util
import io
import marshal
import re
import sys
import tarfile
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import Self

from imagebuild import elf

UNCHECKED_HASH = (1).to_bytes(4, "little")
"""The flags of bytecode that Python loads without reading its source (PEP 552)."""


@dataclass(frozen=True)
class Entry:
    content: bytes = b""
    mode: int = 0o644
    kind: bytes = tarfile.REGTYPE
    target: str = ""


DIRECTORY = Entry(mode=0o755, kind=tarfile.DIRTYPE)


class Tree(dict[str, Entry]):
    """Entries by their path, without a leading slash. Parent directories are implied."""

    @classmethod
    def from_tar(cls, archive: tarfile.TarFile) -> Self:
        tree = cls()
        for member in archive:
            path = member.name.removeprefix("./")
            if member.issym():
                tree[path] = Entry(mode=member.mode, kind=member.type, target=member.linkname)
            elif file := archive.extractfile(member):
                tree[path] = Entry(file.read(), member.mode)
        return tree

    def find(self, *patterns: str) -> set[str]:
        """Return the paths that match a shell pattern, in which `*` also matches slashes."""
        return set(filter(re.compile("|".join(map(fnmatch.translate, patterns))).match, self))

    def remove(self, paths: set[str]) -> None:
        for path in paths:
            del self[path]

    def strip(self, *patterns: str) -> None:
        """Remove the symbols and the debug information from programs and libraries."""
        for path in self.find(*patterns):
            self[path] = replace(self[path], content=elf.strip(self[path].content), mode=0o755)

    def replace_with_bytecode(self, pattern: str, *, keep_docstrings: bool) -> None:
        """Replace sources with their bytecode. Tracebacks still name their files and lines."""
        for path in sorted(self.find(pattern)):
            self[f"{path}c"] = _bytecode(path, self.pop(path).content, 0 if keep_docstrings else 2)

    def cache_bytecode(self, pattern: str) -> None:
        """Fill `__pycache__`, which Python cannot do on a read-only root file system."""
        for path in sorted(self.find(pattern)):
            source = PurePosixPath(path)
            cached = f"{source.parent}/__pycache__/{source.stem}.{sys.implementation.cache_tag}.pyc"
            self[cached] = _bytecode(path, self[path].content, 0)

    def to_tar(self, modified_at: int) -> bytes:
        """Return a reproducible archive, in which root owns every entry."""
        parents = {str(parent): DIRECTORY for path in self for parent in PurePosixPath(path).parents[:-1]}
        output = io.BytesIO()
        with tarfile.open(fileobj=output, mode="w") as archive:
            for path, entry in sorted({**parents, **self}.items()):
                header = tarfile.TarInfo(path)
                header.type = entry.kind
                header.mode = entry.mode
                header.linkname = entry.target
                header.size = len(entry.content)
                header.mtime = modified_at
                archive.addfile(header, io.BytesIO(entry.content))
        return output.getvalue()


def _bytecode(path: str, source: bytes, optimize: int) -> Entry:
    code = compile(source, f"/{path}", "exec", dont_inherit=True, optimize=optimize)
    header = importlib.util.MAGIC_NUMBER + UNCHECKED_HASH + importlib.util.source_hash(source)
    return Entry(header + marshal.dumps(code))
