"""Builds the support bundle for a bug report, with secrets redacted."""

import io
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.util.durable import write_new_file
from spegel_gossip.util.node_files import NODE_ROOT

MAX_FILES: Final = 100
MAX_FILE_BYTES: Final = 1 << 20
"""Maximum bytes included per file. Of a longer file, only the end is included."""

REDACTED: Final = "(redacted)"

_KEY = r"[\w.\-]*(?:auth|pass|secret|token|credential|cookie|api[_-]?key|private|signature)[\w.\-]*"
_SECRETS = (
    # Authorization: Bearer abc
    re.compile(r"(?i)(\b(?:basic|bearer)\s+)()([\w.~+/=\-]{8,})"),
    re.compile(r"(-----BEGIN [A-Z ]*PRIVATE KEY-----)()(.*?)(?=-----END|\Z)", re.DOTALL),
    # key = "value", key: value, "key": "value", and a list that follows; ?key=value in an address
    re.compile(
        rf"(?im)(^|[\s{{,?&])([\"']?{_KEY}[\"']?\s*[=:]\s*)(\[[^\]]*\]|\"[^\"\n]*\"|'[^'\n]*'|[^\s,}}]+)"
    ),
    # https://user:password@host
    re.compile(r"(?i)(://)()([^/\s@\"']+)(?=@)"),
)


class BundleError(SpegelGossipError):
    """The support bundle cannot be written."""


def write_bundle(path: Path | None, files: Mapping[str, str]) -> None:
    """Write `files` (name to text) to a new tar.gz archive with mode 0600, redacting any secrets.

    Without `path`, the archive goes to standard output.

    Raises:
        BundleError: the file exists or cannot be created.
    """
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in files.items():
            content = redact(text).encode(errors="backslashreplace")
            entry = tarfile.TarInfo(f"spegel-gossip/{name}")
            entry.size, entry.mode = len(content), 0o600
            archive.addfile(entry, io.BytesIO(content))
    if path is None:
        sys.stdout.buffer.write(packed.getvalue())
        sys.stdout.buffer.flush()
        return
    try:
        write_new_file(path, packed.getvalue())
    except FileExistsError as exc:
        raise BundleError(f"--bundle: {path} exists: give the name of a new file") from exc
    except OSError as exc:
        raise BundleError(
            f"--bundle: cannot write {path} ({exc.strerror}): choose a writable directory; in a pod, use "
            "`--bundle -` for standard output"
        ) from exc


def redact(text: str) -> str:
    """Redact passwords, tokens and keys from text in any format."""
    for secret in _SECRETS:
        text = secret.sub(rf"\1\2{REDACTED}", text)
    return text


def collect_host_files(
    hosts_dirs: Sequence[Path], *, roots: Sequence[Path] = (Path("/"), NODE_ROOT)
) -> Iterator[tuple[str, str]]:
    """Yield the name and content of containerd's configuration files and of the mirror's log files.

    `roots` are the paths under which the node's file system may be visible.
    """
    configuration = (
        *(f"{directory.parent}/*.toml".lstrip("/") for directory in hosts_dirs),
        "etc/containerd/*.toml",
        "etc/containerd/conf.d/*.toml",
        "var/lib/rancher/*/agent/etc/containerd/config.toml",
    )
    # Logs come last, because after many restarts they exceed the file limit.
    paths = [
        *(path for root in roots for pattern in configuration for path in sorted(root.glob(pattern))),
        *(path for directory in hosts_dirs for path in sorted(directory.glob("*/hosts.toml"))),
        *(path for root in roots for path in sorted(root.glob("var/log/pods/*spegel-gossip*/*/*.log"))),
    ]
    for path in list(dict.fromkeys(paths))[:MAX_FILES]:
        try:
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - MAX_FILE_BYTES))
                yield f"files{path}", file.read().decode(errors="replace")
        except OSError as exc:
            yield f"files{path}", f"this file cannot be read: {exc.strerror}"
    journal = shutil.which("journalctl")
    if journal is not None:
        command = [journal, "--no-pager", "--quiet", "--lines=1000", "--unit=spegel-gossip*"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, errors="replace")  # noqa: S603
        if done.stdout:
            yield "journal.txt", done.stdout
