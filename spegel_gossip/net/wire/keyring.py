"""The cluster keys and the file that stores them.

The first key encrypts, and all keys decrypt. Rotation takes three roll-outs: append the new key, move it to
the front, and remove the old key. A mounted Secret is read-only, so in Kubernetes the kubelet writes the
file. The node reloads it within seconds.
"""

import base64
import contextlib
import os
import secrets
import stat
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.util.textfiles import TextFileError, decode_text

KEY_BYTES = 32
_RESTORE = "copy the key file from another node, or run `spegel-gossip keyring new` if this is a new cluster"

MAX_KEYS = 8
"""Maximum number of keys in a keyring. Every key is tried on an invalid datagram, so this bounds CPU use."""

MAX_FILE_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Keyring:
    """The cluster keys, with the primary key first."""

    keys: tuple[bytes, ...]

    def __post_init__(self) -> None:
        if not 1 <= len(self.keys) <= MAX_KEYS:
            raise ValueError(f"a keyring must have 1-{MAX_KEYS} keys, got {len(self.keys)}")
        if any(len(key) != KEY_BYTES for key in self.keys):
            raise ValueError(f"a cluster key must have {KEY_BYTES} bytes")

    def __repr__(self) -> str:
        # The default repr would leak the keys into tracebacks.
        return f"Keyring(<{len(self.keys)} keys>)"

    @property
    def primary(self) -> bytes:
        """The key that encrypts and signs."""
        return self.keys[0]


def new_key() -> str:
    """Generate a key, base64-encoded as in a keyring file."""
    return base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode()


def parse_keyring(text: str, *, source: str) -> Keyring:
    """Parse a keyring with one base64 key per line, ignoring blank lines and `#` comments.

    `source` names the text in error messages.

    Raises:
        ConfigError: a key is invalid, or there are no keys or too many.
    """
    keys = [
        _parse_key(word, where=f"{source} line {number}")
        for number, line in enumerate(text.splitlines(), start=1)
        if (word := _key_of(line))
    ]
    if not keys:
        raise ConfigError(f"--cluster-key-file: {source} holds no key", remedy=_RESTORE)
    if len(keys) > MAX_KEYS:
        raise ConfigError(
            f"--cluster-key-file: {source} holds {len(keys)} keys",
            remedy=f"remove old ones until at most {MAX_KEYS} are left",
        )
    return Keyring(tuple(dict.fromkeys(keys)))


def load_keyring(path: Path) -> Keyring:
    """Read a keyring file.

    Raises:
        ConfigError: the file is unreadable or invalid.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError as exc:
        raise ConfigError(f"--cluster-key-file: {path} does not exist", remedy=_RESTORE) from exc
    except OSError as exc:
        raise ConfigError(
            f"--cluster-key-file: cannot read {path} ({exc.strerror})",
            remedy="check the path and its permissions",
        ) from exc
    if len(raw) > MAX_FILE_BYTES:
        raise ConfigError(
            f"--cluster-key-file: {path} is larger than {MAX_FILE_BYTES} bytes",
            remedy="check that the path points to a key file",
        )
    try:
        text = decode_text(raw, name=str(path))
    except TextFileError as exc:
        raise ConfigError(
            f"--cluster-key-file: {exc.explanation.summary}", remedy=exc.explanation.remedy
        ) from exc
    return parse_keyring(text, source=str(path))


def _parse_key(word: str, *, where: str) -> bytes:
    try:
        key = base64.b64decode(word, validate=True)
    except ValueError as exc:
        # Do not quote the line: it may be a key with a typo.
        raise ConfigError(f"--cluster-key-file: {where} is not base64", remedy=_RESTORE) from exc
    if len(key) != KEY_BYTES:
        raise ConfigError(
            f"--cluster-key-file: {where} is a key of {len(key)} bytes instead of {KEY_BYTES}",
            remedy=_RESTORE,
        )
    return key


FINGERPRINT_DIGITS = 16
"""Length of a key fingerprint in hex digits."""


class KeyringChangeError(SpegelGossipError, ValueError):
    """The requested keyring change is not possible."""


def fingerprint(key: bytes) -> str:
    """Return a short identifier for a key that is safe to display."""
    return sha256(b"spegel-gossip key\0" + key).hexdigest()[:FINGERPRINT_DIGITS]


@dataclass(frozen=True, slots=True)
class KeyringFile:
    """Edits the keyring file, preserving its comments, mode and owner.

    All methods block on disk I/O, so call them from a thread. They raise `ConfigError` if the file cannot be
    read, and `KeyringChangeError` if it cannot be written or the change is not possible.
    """

    path: Path

    def add(self, text: str) -> Keyring:
        """Append the one base64 key in `text`, unless it is present.

        The new key is accepted for decryption. Call `use` to also encrypt with it.
        """
        try:
            added = parse_keyring(text, source="the key to add").keys
        except ConfigError as exc:
            raise KeyringChangeError(str(exc).removeprefix("--cluster-key-file: ")) from exc
        if len(added) != 1:
            raise KeyringChangeError(f"the input contains {len(added)} keys; add one key at a time")
        keyring = load_keyring(self.path)
        if added[0] in keyring.keys:
            return keyring
        if len(keyring.keys) >= MAX_KEYS:
            raise KeyringChangeError(
                f"the keyring already has the maximum of {MAX_KEYS} keys: remove an old key first"
            )
        return self._write([*self._lines(), next(line for line in text.splitlines() if _key_of(line))])

    def use(self, wanted: str) -> Keyring:
        """Make the key with this fingerprint the primary key by moving it to the front."""
        self._find(wanted)
        lines = self._lines()
        chosen = [line for line in lines if _has_fingerprint(line, wanted)]
        rest = [line for line in lines if not _has_fingerprint(line, wanted)]
        first = next((at for at, line in enumerate(rest) if _key_of(line)), len(rest))
        return self._write([*rest[:first], *chosen, *rest[first:]])

    def remove(self, wanted: str) -> Keyring:
        """Remove the key with this fingerprint, which must not be the primary key."""
        if self._find(wanted) == 0:
            raise KeyringChangeError(
                "cannot remove the primary key, which encrypts all traffic: switch to another with "
                "`keyring use` first"
            )
        return self._write([line for line in self._lines() if not _has_fingerprint(line, wanted)])

    def _find(self, wanted: str) -> int:
        known = [fingerprint(key) for key in load_keyring(self.path).keys]
        if wanted not in known:
            raise KeyringChangeError(
                f"no key has the fingerprint {wanted[:FINGERPRINT_DIGITS]!r}: the keyring has "
                f"{', '.join(known)}"
            )
        return known.index(wanted)

    def _lines(self) -> list[str]:
        return decode_text(self.path.read_bytes()).splitlines()

    def _write(self, lines: list[str]) -> Keyring:
        """Replace the file atomically, following symbolic links."""
        path = self.path.resolve()
        temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
        try:
            original = path.stat()
            descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "w") as file:
                # The mode is set separately because `open` applies the umask, and only once the group is
                # right. The owner changes last, because `fchmod` would need CAP_FOWNER after that.
                os.fchown(descriptor, -1, original.st_gid)
                os.fchmod(descriptor, stat.S_IMODE(original.st_mode))
                os.fchown(descriptor, original.st_uid, -1)
                file.write("".join(f"{line}\n" for line in lines))
                file.flush()
                os.fsync(descriptor)
            temporary.replace(path)
        except OSError as exc:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise KeyringChangeError(
                f"{self.path} cannot be written ({exc.strerror}): if it is a mounted Secret, replace the "
                "key with kubectl instead, as docs/tasks/keys.md describes"
            ) from exc
        return load_keyring(self.path)


def _key_of(line: str) -> str:
    return line.partition("#")[0].strip()


def _has_fingerprint(line: str, wanted: str) -> bool:
    word = _key_of(line)
    return bool(word) and fingerprint(parse_keyring(word, source="a line").primary) == wanted
