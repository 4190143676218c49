"""Reads `hosts.toml` to determine which servers containerd contacts for a registry."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from spegel_gossip.hosts.disk import HOSTS_FILE
from spegel_gossip.hosts.plan import effective_folder
from spegel_gossip.hosts.values import RegistryUrl
from spegel_gossip.net.proxies import is_loopback
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.swim.address import Address
from spegel_gossip.util.textfiles import decode_text, parse_toml

MAX_HOSTS_BYTES = 4 * 1024 * 1024


def registry_endpoints(directories: Sequence[Path], mirror: Address, registry: str) -> list[RegistryEndpoint]:
    """Return the servers that containerd tries for a registry, in order, excluding this mirror.

    The registry itself comes last. This call blocks.
    """
    folder = effective_folder(registry, directories, _ExistingFolders())
    try:
        document = _read(folder / HOSTS_FILE)
        tables = [*document.get("host", {}).items(), (document.get("server") or _server(registry), document)]
        endpoints = [_endpoint(url, table, folder) for url, table in tables]
        return [endpoint for endpoint in dict.fromkeys(endpoints) if not _is_mirror(endpoint.url, mirror)]
    except (OSError, ValueError, TypeError, AttributeError):
        # containerd ignores a missing or malformed file too, and uses the certificates in the folder.
        client = [[path.name, path.with_suffix(".key").name] for path in sorted(folder.glob("*.cert"))]
        return [_endpoint(_server(registry), {"ca": sorted(folder.glob("*.crt")), "client": client}, folder)]


class _ExistingFolders:
    def __contains__(self, folder: object) -> bool:
        return os.path.isdir(str(folder))  # noqa: PTH112 - `Path.is_dir` raises without permission


def _is_mirror(url: str, mirror: Address) -> bool:
    parts = urlsplit(url)
    is_local = is_loopback(parts.hostname or "") or ipaddress.ip_address(mirror.host).is_unspecified
    return parts.port == mirror.port and (is_local or parts.hostname == mirror.host)


def _read(path: Path) -> dict[str, Any]:
    if not path.is_file():
        raise FileNotFoundError(path)
    with path.open("rb") as file:
        return parse_toml(decode_text(file.read(MAX_HOSTS_BYTES)))


def _server(registry: str) -> str:
    """Return a registry's default URL.

    The scheme is HTTP for port 80, and for a loopback host on any port but 443. Otherwise it is HTTPS.
    """
    address = urlsplit(f"//{registry}")
    is_plain = address.port == 80 or (is_loopback(address.hostname or "") and address.port != 443)
    return RegistryUrl("http" if is_plain else "https", registry).server


def _endpoint(url: str, table: Mapping[str, Any], folder: Path) -> RegistryEndpoint:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    path = parts.path.rstrip("/")
    if not table.get("override_path") and not path.endswith("/v2"):
        path += "/v2"
    ca = table.get("ca", [])
    capabilities = [name.lower() for name in table.get("capabilities", [])]
    return RegistryEndpoint(
        f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{path}",
        ca_files=tuple(str(folder / name) for name in ([ca] if isinstance(ca, str) else ca)),
        skip_verify=table.get("skip_verify") is True,
        can_resolve_tags=not capabilities or "resolve" in capabilities,
        client_files=tuple(_client_files(table.get("client", []), folder)),
    )


def _client_files(client: str | Sequence[str | Sequence[str]], folder: Path) -> Iterator[tuple[str, str]]:
    """Parse `client`: one file, or a list of files and of `[certificate, key]` pairs."""
    for entry in [client] if isinstance(client, str) else client:
        certificate, key, *_ = (entry, "") if isinstance(entry, str) else (*entry, "")
        yield str(folder / certificate), key and str(folder / key)
