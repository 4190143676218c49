"""Registry authentication: answers a challenge with basic auth or a bearer token."""

import json
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field

import httpx
import trio

from spegel_gossip.client.credentials import Login
from spegel_gossip.client.endpoint import Endpoint, is_loopback
from spegel_gossip.client.errors import CredentialsError, DeniedError, RegistryProtocolError
from spegel_gossip.client.progress import Tell, tell_nobody
from spegel_gossip.errors import redact_url
from spegel_gossip.net.challenges import Challenge

type Scopes = tuple[str, ...]

CLIENT_ID = "spegel-gossip"
DEFAULT_LIFETIME = 60.0
"""Lifetime of a bearer token in seconds if the token server states none.

Shorter lifetimes are raised to it.
"""

MAX_LIFETIME = 3600.0
"""Maximum number of seconds for which a bearer token is cached."""

EARLY = 10.0
"""Seconds before expiry at which a token is discarded, to allow for request latency."""

_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]{1,65536}=*")
"""The syntax of a bearer token (RFC 6750), with a length limit far above any registry's tokens."""


@dataclass(frozen=True, slots=True)
class TokenRequest:
    """A request to a token server: a GET with `query`, or a POST of `form`."""

    url: str
    query: Sequence[tuple[str, str]] = ()
    form: Sequence[tuple[str, str]] = ()
    authorization: str | None = field(default=None, repr=False)


type AskForToken = Callable[[TokenRequest], Awaitable[bytes]]
"""A function that sends a token request and returns the body of the successful response."""


@dataclass(frozen=True, slots=True)
class _Token:
    header: str = field(repr=False)
    expires_at: float


@dataclass(slots=True, eq=False)
class Authenticator:
    """Obtains and caches the Authorization header for one server. Shared by concurrent requests."""

    endpoint: Endpoint
    credentials: Callable[[], Awaitable[Login | None]]
    """A callback that looks up the server's credentials, once the server has asked for authentication."""

    _: KW_ONLY
    tell: Tell = tell_nobody
    """A callback that warns the user if the configured credentials cannot be read.

    This is a warning rather than an error, because most images are public.
    """

    _load_error: CredentialsError | None = field(default=None, init=False)
    _tokens: dict[Scopes, _Token] = field(default_factory=dict, init=False)
    _basic: str | None = field(default=None, init=False)
    _credentials: Login | None = field(default=None, init=False)
    _lock: trio.Lock = field(default_factory=trio.Lock, init=False)

    def header(self, scopes: Scopes) -> str | None:
        """Return the cached Authorization header for `scopes`, if any."""
        token = self._tokens.get(scopes)
        if token is not None and trio.current_time() < token.expires_at:
            return token.header
        return self._basic

    async def answer(
        self, challenges: Sequence[Challenge], scopes: Scopes, refused: str | None, ask: AskForToken
    ) -> str:
        """Respond to the challenges of a 401 response, and return the Authorization header to retry with.

        `refused` is the header that the server rejected, if one was sent. `ask` sends a token request.

        Raises:
            DeniedError: the available credentials cannot satisfy the challenge.
            RegistryProtocolError: the token server's response is invalid.
        """
        async with self._lock:
            known = self.header(scopes)
            if known is not None and known != refused:
                # A concurrent request has already answered the challenge.
                return known
            credentials = self._credentials = await self._login()
            by_scheme = {challenge.scheme: challenge for challenge in reversed(challenges)}
            if (bearer := by_scheme.get("bearer")) is not None:
                token = await self._token(bearer, scopes, credentials, ask)
                self._tokens[scopes] = token
                return token.header
            if "basic" not in by_scheme:
                raise DeniedError(
                    f"{self.endpoint.host} requires an unsupported authentication scheme (only Basic and "
                    "Bearer are supported)"
                )
            if credentials is None or not credentials.username or credentials.basic == refused:
                raise self.denied()
            self._basic = credentials.basic
            return self._basic

    async def _login(self) -> Login | None:
        if self._load_error is not None:
            return None
        try:
            found = await self.credentials()
        except CredentialsError as exc:
            self._load_error = exc
            self.tell(f"{exc}; continuing without credentials")
            return None
        if found is not None and found != self._credentials:
            for error in found.troubles:
                self.tell(f"{error}; continuing with other credentials")
            host = self.endpoint.host
            if self.endpoint.url.startswith("http:") and not is_loopback(host):
                self.tell(
                    f"sending credentials to {host} without TLS: anyone on the network path can read them"
                )
        return found

    async def _token(
        self, challenge: Challenge, scopes: Scopes, credentials: Login | None, ask: AskForToken
    ) -> _Token:
        now = trio.current_time()
        if credentials is not None and credentials.registry_token:
            return _Token(f"Bearer {credentials.registry_token}", now + DEFAULT_LIFETIME)
        request = self._request(challenge, scopes, credentials)
        try:
            body = await ask(request)
        except DeniedError as exc:
            raise self.denied() from exc
        token, lifetime = self._parse(body)
        return _Token(f"Bearer {token}", now + lifetime - EARLY)

    def _request(self, challenge: Challenge, scopes: Scopes, credentials: Login | None) -> TokenRequest:
        realm = challenge.parameters.get("realm", "")
        self._check_realm(realm, has_login=credentials is not None)
        service = challenge.parameters.get("service")
        offered = challenge.parameters.get("scope", "").split()
        wanted = list(dict.fromkeys([*scopes, *offered]))
        service_fields = [("service", service)] if service else []
        if credentials is not None and credentials.identity_token:
            form = [
                ("grant_type", "refresh_token"),
                ("client_id", CLIENT_ID),
                ("refresh_token", credentials.identity_token),
                *service_fields,
                ("scope", " ".join(wanted)),
            ]
            return TokenRequest(realm, form=form)
        query = [*service_fields, *(("scope", scope) for scope in wanted)]
        if credentials is None:
            return TokenRequest(realm, query=query)
        query = [("account", credentials.username), ("client_id", CLIENT_ID), *query]
        return TokenRequest(realm, query=query, authorization=credentials.basic)

    def _check_realm(self, realm: str, *, has_login: bool) -> None:
        url = httpx.URL()
        with suppress(httpx.InvalidURL):
            url = httpx.URL(realm)
        if url.scheme not in {"http", "https"} or not url.host or url.userinfo:
            raise RegistryProtocolError(
                f"{self.endpoint.host} sent an invalid token server URL: {redact_url(realm)[:200]!r}"
            )
        # A registry on loopback may be the end of an SSH tunnel or a port forward. The tunnel encrypts the
        # traffic to the registry, but not the credentials sent to a remote token server.
        leaves_tunnel = has_login and is_loopback(self.endpoint.host) and not is_loopback(url.host)
        if url.scheme == "http" and (leaves_tunnel or self.endpoint.url.startswith("https:")):
            raise RegistryProtocolError(
                f"refusing to log in to {self.endpoint.host}: its token server {url.host} does not use TLS"
            )

    def _parse(self, body: bytes) -> tuple[str, float]:
        try:
            document = json.loads(body)
        except (ValueError, RecursionError) as exc:
            raise RegistryProtocolError(
                f"the token server of {self.endpoint.host} sent invalid JSON"
            ) from exc
        if not isinstance(document, dict):
            document = {}
        token = document.get("token") or document.get("access_token")
        if not isinstance(token, str) or _TOKEN.fullmatch(token) is None:
            raise RegistryProtocolError(
                f"the token server of {self.endpoint.host} sent no token, or a malformed token"
            )
        lifetime = document.get("expires_in")
        if not isinstance(lifetime, int | float) or isinstance(lifetime, bool):
            return token, DEFAULT_LIFETIME
        # A JSON integer may not fit in a float. This argument order also turns NaN into the default.
        return token, min(MAX_LIFETIME, max(DEFAULT_LIFETIME, lifetime))

    def denied(self) -> DeniedError:
        """Return the error for a failed authentication."""
        host, name = self.endpoint.host, self.endpoint.credentials_name
        if self._load_error is not None:
            return DeniedError(f"{host} requires credentials, which could not be loaded: {self._load_error}")
        if self._credentials is None:
            return DeniedError(
                f"{host} requires credentials, or has no such repository: check the name, and use `docker "
                f"login {name}` or --username"
            )
        identity = self._credentials.username or "the token"
        return DeniedError(f"{host} rejected the credentials of {identity}: log in again")
