"""Identifies the login that containerd uses for a pull without a secret.

A wrong answer would give one login the grants of another, so every doubt makes the login unreadable.
"""

import base64
import json
import math
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import trio

from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, UNREADABLE_LOGIN, LoginIdentity, login_key
from spegel_gossip.pullpath.containerd_config.configuration import read_once
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread
from spegel_gossip.util.textfiles import lowercase_keys

RETRY_INTERVAL: Final = 60.0
"""Seconds for which CRI is not asked again after it has shown no headers, because pulls wait for it."""

MAX_REGISTRIES: Final = 256
"""At the limit, CRI is asked again sooner for the oldest registry."""

type AskForHeaders = Callable[[Reference], Awaitable[Mapping[str, str] | None]]
"""Returns the headers that CRI adds to each request, or None if they are unknown."""

type _Credentials = tuple[bytes, bytes, bytes]
"""A username, a password and an identity token."""


class OwnLogins:
    def __init__(self, path: PullPath) -> None:
        self._path = path
        self._loaded: tuple[float, Mapping[str, Any]] | None = None
        """When containerd started, and the `registry` table that it read then."""
        self._with_unknown_settings = replace(UNREADABLE_LOGIN, host_key=secrets.token_hex())
        """An unread header or certificate may authorize the pull, so no other process shares this key."""

        self._unanswered_at: BoundedTable[str, float] = BoundedTable(MAX_REGISTRIES)

    async def of(self, registry: str) -> LoginIdentity:
        login = await run_in_thread(self._read, registry, abandon_on_cancel=True)
        return login or self._with_unknown_settings

    async def host_key(self, name: Reference, ask_cri: AskForHeaders) -> str:
        """Return what binds a secret's grant. If the `registry` table is unknown, CRI shows its headers."""
        login = await run_in_thread(self._read, name.registry, abandon_on_cancel=True)
        if login is None and (headers := await self._headers(name, ask_cri)) is not None:
            table = {"headers": {one: value.split(", ") for one, value in headers.items() if one != "accept"}}
            login = await run_in_thread(self._read, name.registry, table, abandon_on_cancel=True)
        return (login or self._with_unknown_settings).host_key

    async def _headers(self, name: Reference, ask_cri: AskForHeaders) -> Mapping[str, str] | None:
        if trio.current_time() < self._unanswered_at.get(name.registry, -math.inf) + RETRY_INTERVAL:
            return None
        if (headers := await ask_cri(name)) is None:
            self._unanswered_at[name.registry] = trio.current_time()
        return headers

    def _read(self, registry: str, shown: Mapping[str, Any] | None = None) -> LoginIdentity | None:
        """Return None if only the `registry` table is unknown. `shown` takes that table's place."""
        try:
            table, hosts = shown or self._registry_table(), self._path.hosts(registry)
            login = login_in(table or {}, registry, hosts.endpoints)
        except OSError, ValueError, AttributeError:
            return self._with_unknown_settings
        if not (hosts.has_mirror or self._path.knows_hosts(registry)):
            return self._with_unknown_settings
        if table is None:
            return None
        return login if hosts.has_mirror else replace(UNREADABLE_LOGIN, host_key=login.host_key)

    def _registry_table(self) -> Mapping[str, Any] | None:
        path = self._path
        if path.configuration is None:
            return {}
        started_at = path.containerd_address.stat().st_mtime
        if self._loaded is not None and self._loaded[0] == started_at:
            return self._loaded[1]
        configuration = path.configuration()
        if configuration and configuration.started_at != started_at:
            # containerd has just restarted, perhaps with other files or as another release.
            configuration = read_once(path.containerd_address, path.hosts_dirs)
        if configuration is None:
            return None
        table = configuration.loaded_registry if configuration.has_cri else {}
        if table is not None:
            self._loaded = started_at, table
        return table


def login_in(table: Mapping[str, Any], registry: str, endpoints: Sequence[RegistryEndpoint]) -> LoginIdentity:
    """Combine all that may authorize a pull: CRI's `registry` table, and the settings in hosts.toml.

    A plain login has the same key as a pull secret with the same content. A header other than
    `Authorization` is no login by itself, because nodes with different rights may well share it. It may
    still be an API key, so a secret's grant holds only together with it.
    """
    by_host = dict(_credentials(table, endpoints))
    logins = sorted({*by_host.values()})
    certificates = [Path(file).read_bytes() for one in endpoints for file, _ in one.client_files]
    headers = [(name, str(value)) for name, value in lowercase_keys(table.get("headers", {})).items()]
    headers = sorted({*headers, *(header for one in endpoints for header in one.headers)})
    settings = [*certificates, *(json.dumps(header).encode() for header in headers)]
    host_key = login_key(registry, *settings) if settings else ""
    if not (logins or certificates or "authorization" in dict(headers)):
        return replace(NO_LOGIN, host_key=host_key)
    key = login_key(registry, *(part for login in logins for part in login), *settings)
    own = {host: PullLogin(*(part.decode(errors="replace") for part in one)) for host, one in by_host.items()}
    return LoginIdentity(key, is_own=True, own_secrets=own, host_key=host_key)


def _credentials(
    table: Mapping[str, Any], endpoints: Sequence[RegistryEndpoint]
) -> Iterator[tuple[str, _Credentials]]:
    """Yield the login of each host, with containerd's precedence among the ways to write one."""
    by_host = {host: lowercase_keys(one).get("auth", {}) for host, one in table.get("configs", {}).items()}
    by_host |= {urlsplit(url).netloc or url: one for url, one in table.get("auths", {}).items()}
    for endpoint in endpoints:
        auth = lowercase_keys(by_host.get(host := urlsplit(endpoint.url).netloc, {}))
        if auth.get("username"):
            yield host, (auth["username"].encode(), auth.get("password", "").encode(), b"")
        elif auth.get("identitytoken"):
            yield host, (b"", b"", auth["identitytoken"].encode())
        elif auth.get("auth"):
            username, _, password = base64.b64decode(auth["auth"].encode()).partition(b":")
            yield host, (username, password.strip(b"\0"), b"")
