"""Builds TLS contexts from the system's CAs, SSL_CERT_FILE and per-registry certificates.

Docker and Podman keep a directory per registry, named by host and port. In it, `*.crt` files are CAs for that
registry, and `NAME.cert` with `NAME.key` is a client certificate.
"""

import os
import ssl
from collections.abc import Sequence
from pathlib import Path

import certifi

from spegel_gossip.errors import ConfigError
from spegel_gossip.net.certificates import VERIFY_FLAGS, load_system_bundle
from spegel_gossip.net.ciphers import prefer_cheapest_cipher
from spegel_gossip.util.paths import exists

AUTHORITIES_ENVVAR = "SSL_CERT_FILE"

FOLDERS = ("/etc/docker/certs.d", "~/.config/containers/certs.d", "/etc/containers/certs.d")


def unchecked_tls_context() -> ssl.SSLContext:
    """Return a TLS context that does not verify the server's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    prefer_cheapest_cipher(context)
    return context


def folders_of(host: str, parents: Sequence[str] = FOLDERS) -> tuple[Path, ...]:
    """Return the existing `certs.d/<host>` directories in which Docker and Podman keep certificates.

    `host` must include the port, unless the port is 443.
    """
    if host in {"", ".", ".."} or "/" in host:
        return ()
    found = (Path(parent).expanduser() / host for parent in parents)
    # /etc/docker may be readable only by root. `paths.is_dir` would raise; skip it as Podman does.
    return tuple(folder for folder in found if os.path.isdir(folder))  # noqa: PTH112


def checked_tls_context(folders: Sequence[Path] = (), ca_files: Sequence[Path] = ()) -> ssl.SSLContext:
    """Return a TLS context that verifies the server's certificate.

    Besides the default CAs, it loads `ca_files`, and the CAs and client certificates in `folders`.

    Raises:
        ConfigError: a certificate file is unreadable or invalid.
    """
    context = ssl.create_default_context()
    context.verify_flags = VERIFY_FLAGS
    prefer_cheapest_cipher(context)
    named = os.environ.get(AUTHORITIES_ENVVAR)
    paths = ssl.get_default_verify_paths()
    if named:
        # OpenSSL would silently ignore an unreadable file, or a first line with a byte-order mark.
        _load(context, Path(named), f"{AUTHORITIES_ENVVAR}: ")
    elif not (load_system_bundle(context) or paths.cafile or paths.capath):
        # A minimal container has no CA store, so use Mozilla's, which httpx depends on.
        context.load_verify_locations(certifi.where())
    for path in ca_files:
        _load(context, path)
    for folder in folders:
        for path in sorted(folder.glob("*.crt")):
            _load(context, path)
        for path in sorted(folder.glob("*.cert")):
            _load_client_certificate(context, path)
    return context


def proxy_tls_context() -> ssl.SSLContext:
    """Return the TLS context for an `https://` proxy, to which no registry's settings apply."""
    context = checked_tls_context()
    context.load_verify_locations(certifi.where())
    return context


def _load_client_certificate(context: ssl.SSLContext, path: Path) -> None:
    key = path.with_suffix(".key")
    try:
        context.load_cert_chain(path, key if exists(key) else None, password="")
    except (OSError, ValueError) as exc:
        raise ConfigError(
            f"cannot load the client certificate {path} with the key {key.name} ({exc}): correct or remove "
            "these files"
        ) from exc


def _load(context: ssl.SSLContext, path: Path, where: str = "") -> None:
    try:
        context.load_verify_locations(cafile=path)
    except ssl.SSLError as exc:
        raise ConfigError(f"{where}{path} has no valid certificate: use PEM format, saved as UTF-8") from exc
    except OSError as exc:
        raise ConfigError(
            f"{where}cannot read {path} ({exc.strerror}): expected a file of PEM certificates"
        ) from exc
