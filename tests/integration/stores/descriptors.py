"""Counts open files per directory, because other tests may leave descriptors to the garbage collector."""

from contextlib import suppress
from pathlib import Path


def descriptors_below(directory: Path) -> int:
    """Count this process's descriptors for files under a directory, including deleted files."""
    count = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        # The descriptor used for the listing is already closed.
        with suppress(FileNotFoundError):
            count += str(descriptor.readlink()).startswith(f"{directory}/")
    return count
