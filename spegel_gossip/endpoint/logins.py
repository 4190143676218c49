"""Learns which login each of containerd's requests has, for images with the policy `login`.

The mirror challenges, and is its own token service. A Basic challenge would fail a pull that has no login.
It accepts every login, because only the registry can judge one, and keeps nothing but hashes.

A hash's salt is the registry's name, so all pods with one secret share one slow hash, and grants survive a
new cluster key.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final
from urllib.parse import parse_qsl, urlencode

import structlog
import trio

from spegel_gossip.endpoint.resolve.grants import NO_LOGIN
from spegel_gossip.endpoint.responses import Kind, RegistryResponse, ResponseOutcome
from spegel_gossip.net.http.connection import Exchange
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

TOKEN_PATH: Final = "/login"  # noqa: S105 - a path

MAX_FORM_BYTES: Final = 64 * 1024

MAX_LOGINS: Final = 1_024
"""Logins whose slow hash is remembered. At the limit, the least recently used is hashed again."""

MAX_REPOSITORIES: Final = 1_024
"""Repositories whose downloads are challenged because of a tag. At the limit, the oldest earns no grant."""

HASH_BURST: Final = 64
"""New logins that may be hashed at once. Beyond that, a pull goes on as one with an unknown login."""

HASH_INTERVAL: Final = 1.0
"""Seconds after which one more is allowed, so that a flood of logins takes a few percent of a core."""

_slow_hash: Final = partial(hashlib.scrypt, n=2**14, r=8, p=1, dklen=32)
"""Takes 16 MiB. Saved grants depend on these parameters."""

_TOKEN: Final = re.compile(r"Bearer spegel-gossip\.(?P<id>[0-9a-z]+)\.(?P<replaces>[01])")
_HOST: Final = re.compile(r"[\w.:\[\]-]+", re.ASCII)


@dataclass(slots=True)
class _Login:
    hashed: str | None = None
    is_ready: trio.Event = field(default_factory=trio.Event)


class Logins:
    def __init__(self, is_checked: Callable[[Reference], bool]) -> None:
        self._is_checked = is_checked
        self._key = secrets.token_bytes(32)
        self._logins: BoundedTable[str, _Login] = BoundedTable(MAX_LOGINS)
        """By token. A token means nothing outside this process."""

        self._repositories: BoundedTable[str, None] = BoundedTable(MAX_REPOSITORIES)
        self._hashing = trio.CapacityLimiter(1)
        self._budget_full_at = 0.0
        self._is_flooded = False

    def challenge(self, parsed: ManifestRequest | BlobRequest, request: Request) -> RegistryResponse | None:
        """Return the response to a request without a token, or None if its login does not matter."""
        name, host = parsed.name, request.headers.get("host", "")
        if not isinstance(parsed, ManifestRequest) or not _HOST.fullmatch(host):
            return None
        if self._is_checked(name):
            self._repositories[repository_of(name)] = None
        # A rule may match only the tag, which a download does not name.
        elif not (is_download(request) and repository_of(name) in self._repositories):
            return None
        # The token will replace any `Authorization` from `registry.headers`, which forbids a redirect.
        query = urlencode({"registry": name.registry, "replaces": int("authorization" in request.headers)})
        headers = {"WWW-Authenticate": f'Bearer realm="http://{host}{TOKEN_PATH}?{query}",service="mirror"'}
        return RegistryResponse(Kind.OTHER, 401, headers, b"", ResponseOutcome.LOCAL)

    async def issue_token(self, exchange: Exchange) -> None:
        """Respond to a token request. containerd posts a login as a form, and without one sends a `GET`."""
        query, token = exchange.request.query(), NO_LOGIN
        if exchange.request.method == "POST":
            token = await self._learn(query.get("registry", ""), await exchange.read_body(MAX_FORM_BYTES))
        body = json.dumps({"access_token": f"spegel-gossip.{token}.{int(query.get('replaces') == '1')}"})
        await exchange.respond(200, {"Content-Type": "application/json"}, body.encode())

    @staticmethod
    def take_token(request: Request) -> tuple[Request, str | None]:
        """Return the request as it would be without a challenge, and its token if it has had one."""
        if (token := _TOKEN.fullmatch(request.headers.get("authorization", ""))) is None:
            return request, None
        headers = dict(request.headers)
        if token["replaces"] == "0":
            del headers["authorization"]
        return replace(request, headers=headers), token["id"]

    def login_of(self, token: str | None) -> str | None:
        """Return the slow hash of a token's login, `NO_LOGIN`, or None if the login is unknown."""
        if token is None or token == NO_LOGIN:
            return token
        return self._logins.get(token, _Login()).hashed

    async def _learn(self, registry: str, body: bytes) -> str:
        form = dict(parse_qsl(body.decode("latin-1"), encoding="latin-1"))
        secret = json.dumps([form.get(key) for key in ("username", "password", "refresh_token")]).encode()
        salt = f"spegel-gossip login {registry}".encode(errors="replace")
        token = hmac.digest(self._key, salt + b"\0" + secret, "sha256").hex()
        if (login := self._logins.get(token)) is not None:
            self._logins.move_to_end(token)
            await login.is_ready.wait()
        elif self._may_hash():
            login = self._logins[token] = _Login()
            try:
                hashed = await run_in_thread(partial(_slow_hash, secret, salt=salt), limiter=self._hashing)
                login.hashed = hashed.hex()
            finally:
                login.is_ready.set()
                if login.hashed is None:
                    self._logins.pop(token, None)
        return token

    def _may_hash(self) -> bool:
        now, was_flooded = trio.current_time(), self._is_flooded
        if self._budget_full_at <= now:
            self._budget_full_at, self._is_flooded = now, False
        if self._budget_full_at - now < HASH_BURST * HASH_INTERVAL:
            self._budget_full_at += HASH_INTERVAL
            return True
        self._is_flooded = True
        if not was_flooded:
            log.warning("too many new logins at once; pulls with some of them get no outage cover")
        return False


def is_download(request: Request) -> bool:
    """Return whether containerd has resolved a name to this manifest, which a web page cannot bring about.

    A `GET` that is part of resolving accepts several media types.
    """
    accepted = request.headers.get("accept", "").removesuffix(", */*")
    return request.method == "GET" and accepted in MANIFESTS
