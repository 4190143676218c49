"""Replaces the entry's key as soon as a file shows it to users who should not have it.

Each new key must be written into every hosts.toml. So a folder that exposes one key after another gets no
key for a while. Its registry's private images then come from the registry.
"""

import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from spegel_gossip.pullpath.hosts.disk import HOSTS_FILE, MAX_READ_BYTES
from spegel_gossip.pullpath.hosts.entry import without_key
from spegel_gossip.pullpath.hosts.files import HostsConfig
from spegel_gossip.pullpath.hosts.key import EntryKey
from spegel_gossip.pullpath.hosts.modes import is_restricted
from spegel_gossip.pullpath.hosts.plan import SPEGEL_BACKUP
from spegel_gossip.util.backoff import backoff

log = structlog.get_logger(__name__)

MAX_EXPOSURES: Final = 3
"""How many keys in a row a folder may expose. At the limit, the key is withheld from that folder."""

FIRST_HOLD: Final = 300.0
"""Seconds for which the key is withheld. Each further exposure in a row doubles this time."""

LONGEST_HOLD: Final = 86_400.0

QUIET_INTERVAL: Final = 900.0
"""Seconds for which a folder must keep a key hidden until its earlier exposures are forgotten."""

_PATTERNS: Final = ("*", "*/*", f"{SPEGEL_BACKUP}/*/*")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Exposures:
    """The keys that one folder has exposed in a row."""

    file: Path
    count: int
    held_until: float

    has_other_source: bool
    """Whether the folder has exposed a key that was withheld from it. A program copies that key there."""

    def is_held(self, now: float) -> bool:
        return self.count >= MAX_EXPOSURES and now < self.held_until


class ExposureGuard:
    def __init__(self, key: EntryKey) -> None:
        self._key = key
        self._exposures: dict[Path, _Exposures] = {}
        self._unreadable: set[Path] | None = None

    def review(self, config: HostsConfig, now: float) -> HostsConfig:
        """Replace the key if it is exposed, and return `config` with the key to write. This call blocks."""
        exposures = {
            folder: one for folder, one in self._exposures.items() if now < one.held_until + QUIET_INTERVAL
        }
        if files := self._exposing_files(config.hosts_dir.directories):
            self._key.replace()
            log.warning("replaced the entry's key, which other users could read", files=[*map(str, files)])
            exposures |= {
                file.parent: _after_exposure(exposures.get(file.parent), file, now) for file in files
            }
        self._exposures = exposures
        held = self._held(now)
        is_held_everywhere = any(one.has_other_source for one in held)
        return replace(
            config,
            certificate=without_key(self._key.pem) if is_held_everywhere else self._key.pem,
            keyless=frozenset(one.file.parent for one in held),
        )

    def contested_files(self, now: float) -> list[Path]:
        """Return the files because of which the key is withheld."""
        return [one.file for one in self._held(now)]

    def _held(self, now: float) -> list[_Exposures]:
        return [one for one in self._exposures.values() if one.is_held(now)]

    def _exposing_files(self, directories: Sequence[Path]) -> list[Path]:
        exposing, unreadable = _search(self._key, directories)
        # A file that the mirror can no longer read may have the key. It cannot have a later key.
        if self._unreadable is not None:
            exposing |= unreadable - self._unreadable
        self._unreadable = unreadable
        return sorted(exposing)


def hidden_certificate(key: EntryKey, directories: Sequence[Path]) -> bytes | None:
    """Return the current key's certificate, or None if a file may expose that key. This call blocks."""
    certificate = key.certificate
    is_doubtful = any(_search(key, directories))
    # A key that was replaced meanwhile may have left its file before the search got there.
    return None if is_doubtful or certificate != key.certificate else certificate


def _search(key: EntryKey, directories: Sequence[Path]) -> tuple[set[Path], set[Path]]:
    """Return the files that show the key to other users, and those that may but cannot be read."""
    exposing: set[Path] = set()
    unreadable: set[Path] = set()
    for file in _unrestricted_files(directories):
        try:
            with file.open("rb") as opened:
                if key.is_in(opened.read(MAX_READ_BYTES)):
                    exposing.add(file)
        except FileNotFoundError:
            continue
        except OSError:
            if file.name == HOSTS_FILE:
                unreadable.add(file)
    return exposing, unreadable


def _after_exposure(earlier: _Exposures | None, file: Path, now: float) -> _Exposures:
    count = earlier.count + 1 if earlier else 1
    hold = 0.0
    if count >= MAX_EXPOSURES:
        hold = backoff(count - MAX_EXPOSURES, first=FIRST_HOLD, longest=LONGEST_HOLD)
    was_held = earlier is not None and earlier.is_held(now)
    return _Exposures(file=file, count=count, held_until=now + hold, has_other_source=was_held)


def _unrestricted_files(directories: Sequence[Path]) -> Iterator[Path]:
    """Yield files of any name, because a script may leave a copy beside hosts.toml."""
    for directory in directories:
        for pattern in _PATTERNS:
            for file in directory.glob(pattern):
                with suppress(OSError):
                    if stat.S_ISREG(mode := file.stat().st_mode) and not is_restricted(mode):
                        yield file
