"""Whose certificates are believed: the system's authorities, those in SSL_CERT_FILE, and a registry's own.

docker and podman keep a folder for each registry, by its host and port: `*.crt` are authorities for it
alone, `NAME.cert` with `NAME.key` is what it wants to see of us.
"""

from __future__ import annotations

import os
import re
import ssl
import textwrap
from collections.abc import Sequence
from pathlib import Path

from spegel_gossip.errors import ConfigError
from spegel_gossip.util.textfiles import byte_order_mark

AUTHORITIES_ENVVAR = "SSL_CERT_FILE"

MAX_AUTHORITIES_BYTES = 16 * 1024 * 1024
"""Of such a file that are read; Mozilla's whole list has 230 KiB."""

FOLDERS = ("/etc/docker/certs.d", "~/.config/containers/certs.d", "/etc/containers/certs.d")

_PEM = re.compile(r"(-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----)([\sA-Za-z0-9+/=]+)(-----END \2-----)")
_PEM_LINE = 64


def unchecked_tls_context() -> ssl.SSLContext:
    """Return what speaks TLS with whoever answers: for this machine alone."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def folders_of(host: str, parents: Sequence[str] = FOLDERS) -> tuple[Path, ...]:
    """Return the folders with certificates for one registry alone; `host` has its port unless that is 443."""
    if host in {"", ".", ".."} or "/" in host:
        return ()
    found = (Path(parent).expanduser() / host for parent in parents)
    # Docker may have made /etc/docker for root alone: `Path.is_dir` raises there, and podman passes over it.
    return tuple(folder for folder in found if os.path.isdir(folder))  # noqa: PTH112


def checked_tls_context(folders: Sequence[Path] = ()) -> ssl.SSLContext:
    """Return what speaks TLS with those whom a trusted authority vouches for.

    Raises:
        ConfigError: there is a file of certificates, and it has none for us.
    """
    context = ssl.create_default_context()
    named = os.environ.get(AUTHORITIES_ENVVAR)
    paths = ssl.get_default_verify_paths()
    if named:
        # OpenSSL passes over a file that it cannot read, and over a first line with a byte-order mark.
        _load(context, Path(named), f"{AUTHORITIES_ENVVAR}: ")
    elif not (paths.cafile or paths.capath):
        # A bare container has no authorities of its own; httpx brings Mozilla's.
        import certifi

        context.load_verify_locations(certifi.where())
    for folder in folders:
        for path in sorted(folder.glob("*.crt")):
            _load(context, path)
        for path in sorted(folder.glob("*.cert")):
            _show(context, path)
    return context


def _show(context: ssl.SSLContext, path: Path) -> None:
    key = path.with_suffix(".key")
    try:
        context.load_cert_chain(path, key if key.exists() else None, password="")
    except (OSError, ValueError) as exc:
        raise ConfigError(f"{path} with its {key.name} cannot be used ({exc}): correct or remove it") from exc


def _load(context: ssl.SSLContext, path: Path, where: str = "") -> None:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_AUTHORITIES_BYTES)
    except OSError as exc:
        raise ConfigError(
            f"{where}cannot read {path} ({exc.strerror}): it should have certificates in PEM"
        ) from exc
    try:
        context.load_verify_locations(cadata=authorities_in(raw))
    except (ssl.SSLError, ValueError) as exc:
        raise ConfigError(f"{where}{path} has no certificate that can be read: give it in PEM") from exc


def authorities_in(raw: bytes) -> str | bytes:
    """Return the certificates of a file as OpenSSL takes them, whatever stands between them.

    Windows saves them as DER, and text with a byte-order mark; comments may be in any encoding.
    """
    mark, encoding = byte_order_mark(raw)
    text = raw[len(mark) :].decode(encoding, errors="replace")
    lines: list[str] = []
    for begin, _, content, end in _PEM.findall(text):
        # OpenSSL is particular about the length of lines and their ends.
        lines += [begin, *textwrap.wrap("".join(content.split()), _PEM_LINE), end]
    return "\n".join(lines) if lines else raw
