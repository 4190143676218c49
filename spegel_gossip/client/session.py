"""Sends registry requests, handling redirects, authentication and timeouts."""

import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self
from urllib.parse import urlencode, urlsplit

import httpx
import trio

from spegel_gossip.client import transport
from spegel_gossip.client.auth import Authenticator, Scopes, TokenRequest
from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.credentials import CredentialSource, Login, find_credentials
from spegel_gossip.client.endpoint import ApiRoot, Endpoint, endpoint_of_url, is_loopback
from spegel_gossip.client.errors import (
    ClientError,
    DeniedError,
    RegistryProtocolError,
    TransientError,
    error_of,
)
from spegel_gossip.client.progress import Tell, tell_nobody, wait_for
from spegel_gossip.client.transport import Answer
from spegel_gossip.errors import redact_url
from spegel_gossip.net.challenges import parse_challenges_untrusted
from spegel_gossip.net.error_bodies import MAX_ERROR_BYTES

HTTPS_PORT = 443
MAX_REDIRECTS = 10
MAX_TOKEN_ANSWER_BYTES = 256 * 1024

type Body = Callable[[], httpx.AsyncByteStream] | bytes
"""A request body. A stream is given as a factory, because the request may be resent."""


_CONTENT_PATH = re.compile(r"/v2/(.+)/(?:manifests|blobs)/[^/]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """An HTTP request to a registry, with the token scopes that it needs."""

    method: str
    url: str
    """A path relative to the endpoint, or an absolute URL supplied by the registry."""

    what: str
    """Describes the request in error messages, as in "manifest v1 of team/app"."""

    scopes: Scopes
    wanted: frozenset[int] = frozenset({200, 201, 202, 204})
    """The HTTP status codes that count as success. Registries do not always use the specified code."""

    headers: Mapping[str, str] = field(default_factory=dict)
    query: Sequence[tuple[str, str]] = ()
    body: Body | None = None


class Session:
    """An HTTP session with registries that caches connections and tokens. Use it with `async with`."""

    def __init__(
        self, config: ClientConfig, credentials: CredentialSource, *, tell: Tell = tell_nobody
    ) -> None:
        self._config = config
        self._http = transport.Clients(config)
        self._credentials = credentials
        self.tell = tell
        self._authenticators: dict[tuple[str, str], Authenticator] = {}
        self._roots: dict[str, ApiRoot] = {}
        self._tls_on_loopback: dict[str, bool] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.aclose()

    @asynccontextmanager
    async def open(self, endpoint: Endpoint, ask: Ask) -> AsyncIterator[Answer]:
        """Send a request and yield the response with its body unread.

        Raises:
            TransientError: the request failed and may be retried.
            ClientError: the request failed permanently.
        """
        response = await self._try_api_roots(endpoint, ask)
        try:
            yield response
        finally:
            await response.aclose()

    async def call(self, endpoint: Endpoint, ask: Ask, *, max_bytes: int) -> tuple[Answer, bytes]:
        """Send a request and read the whole response.

        Raises:
            RegistryProtocolError: the body exceeds `max_bytes`.
            ClientError: as for `open`.
        """
        async with self.open(endpoint, ask) as response:
            return response, await self._read(response, max_bytes, what=f"{ask.what} from {response.host}")

    async def wait_for[Result](
        self,
        step: Callable[[], Awaitable[Result]],
        what: str,
        *,
        at_most: float = math.inf,
        begins: trio.Event | None = None,
    ) -> Result:
        """Call `progress.wait_for` with this session's `tell` and `patient_for`."""
        patient_for = self._config.patient_for
        return await wait_for(
            step, what, tell=self.tell, patient_for=patient_for, at_most=at_most, begins=begins
        )

    async def _try_api_roots(self, endpoint: Endpoint, ask: Ask) -> Answer:
        """Send a request to each candidate base URL of the endpoint's registry API until one succeeds.

        Later requests use only the base URL that succeeded.
        """
        known = self._roots.get(endpoint.url)
        failures: list[ClientError] = []
        for root in endpoint.roots if known is None else (known,):
            try:
                response = await self._follow_redirects(endpoint, root, ask)
            except TransientError:
                raise
            except ClientError as exc:
                failures.append(exc)
                continue
            # A wrong root may return an HTML page with status 200 for every path.
            if response.status in ask.wanted and not (failures and response.is_page):
                self._roots[endpoint.url] = root
                return response
            try:
                failures.append(await _error(response, what=ask.what))
            finally:
                await response.aclose()
        raise failures[0]

    async def _follow_redirects(self, endpoint: Endpoint, root: ApiRoot, ask: Ask) -> Answer:
        base = await self._base_url(endpoint)
        url = _keep_tls(base, _url(endpoint, root, ask), host=endpoint.host)
        own_scopes = tuple(scope.replace(":", f":{root.prefix}", 1) for scope in ask.scopes)
        for _ in range(MAX_REDIRECTS):
            is_same_origin = _origin(url) == _origin(base)
            server = endpoint if is_same_origin else endpoint_of_url(str(url))
            ask = replace(ask, url=str(url), scopes=own_scopes if is_same_origin else _scopes_of(url))
            response = await self._send_authenticated(server, ask)
            redirect = response.redirected
            if redirect is None or ask.body is not None:
                return response
            await response.aclose()
            url = _keep_tls(url, redirect.url, host=endpoint.host)
            ask = replace(ask, method=redirect.method)
        raise RegistryProtocolError(f"too many redirects from {endpoint.host} for {ask.what}")

    async def _send_authenticated(self, server: Endpoint, ask: Ask) -> Answer:
        """Send a request to one server. After a 401 response, authenticate and send the request again."""
        authenticator = self._authenticator(server, ask.scopes)
        authorization = authenticator.header(ask.scopes)
        response = await self._send(ask, authorization)
        if response.status != httpx.codes.UNAUTHORIZED:
            return response
        challenges = parse_challenges_untrusted(response.headers.get_list("www-authenticate"))
        if not challenges:
            return response
        await response.aclose()
        authorization = await authenticator.answer(challenges, ask.scopes, authorization, self._request_token)
        response = await self._send(ask, authorization)
        if response.status == httpx.codes.UNAUTHORIZED:
            await response.aclose()
            raise authenticator.denied()
        return response

    def _authenticator(self, server: Endpoint, scopes: Scopes) -> Authenticator:
        # Credentials may be scoped to a repository path.
        repository = scopes[0].split(":")[1] if scopes else ""
        known = self._authenticators.get((server.url, repository))
        if known is None:
            find = partial(self._login, server, repository)
            known = Authenticator(server, find, tell=self.tell)
            self._authenticators[server.url, repository] = known
        return known

    async def _login(self, server: Endpoint, repository: str) -> Login | None:
        if not server.is_chosen and server.url.startswith("http:") and not is_loopback(server.host):
            # Never send credentials in plaintext to a server that the user did not choose.
            return None
        return await self.wait_for(
            lambda: find_credentials(self._credentials, server.credentials_name, repository),
            f"the credential helper for {server.credentials_name}",
        )

    async def _base_url(self, endpoint: Endpoint) -> httpx.URL:
        """Return an endpoint's scheme, host and port as a URL.

        A registry on loopback is probed once to see whether it uses TLS.
        """
        base = httpx.URL(endpoint.url).copy_with(path="/")
        if endpoint.is_mirror or base.scheme == "https" or not is_loopback(endpoint.host):
            return base
        port = urlsplit(endpoint.url).port or HTTPS_PORT
        if endpoint.host not in self._tls_on_loopback:
            self._tls_on_loopback[endpoint.host] = await transport.speaks_tls(base.host, port)
        return base.copy_with(scheme="https", port=port) if self._tls_on_loopback[endpoint.host] else base

    async def _send(self, ask: Ask, authorization: str | None) -> Answer:
        url, headers = httpx.URL(ask.url), dict(ask.headers)
        if authorization is not None:
            headers["Authorization"] = authorization
        what, body_sent = f"{ask.what} from {_host(url)}", None
        content = ask.body if isinstance(ask.body, bytes) else None
        request = self._http.build_request(ask.method, url, headers=headers, content=content)
        if callable(ask.body):
            what, body_sent = f"the response of {_host(url)} to {ask.what}", trio.Event()
            # Set the stream directly. If it were passed as `content`, httpx would wrap it in an async
            # generator.
            request.stream = _Body(ask.body(), body_sent)
        send = partial(transport.send, self._http, request)
        return await self.wait_for(send, what, at_most=self._config.store_timeout, begins=body_sent)

    async def _read(self, response: Answer, max_bytes: int, *, what: str) -> bytes:
        read = partial(response.read, max_bytes=max_bytes)
        return await self.wait_for(read, what, at_most=self._config.step_timeout)

    async def _request_token(self, token: TokenRequest) -> bytes:
        url = httpx.URL(token.url)
        host, what = _host(url), f"a token from {_host(url)}"
        headers = {} if token.authorization is None else {"Authorization": token.authorization}
        method, body = "GET", None
        if token.form:
            method, body = "POST", urlencode(token.form).encode()
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        token_url = _with_query(url, token.query)
        request = self._http.build_request(method, token_url, headers=headers, content=body)
        send = partial(transport.send, self._http, request)
        response = await self.wait_for(send, what, at_most=self._config.step_timeout)
        try:
            if response.status in {httpx.codes.BAD_REQUEST, httpx.codes.UNAUTHORIZED}:
                # These statuses mean a rejected refresh token or password (RFC 6749, section 5.2).
                raise DeniedError(f"the token server {host} rejected the credentials")
            if response.status != httpx.codes.OK:
                raise await _error(response, what="a token")
            return await self._read(response, MAX_TOKEN_ANSWER_BYTES, what=what)
        finally:
            await response.aclose()


class _Body(httpx.AsyncByteStream):
    """A request body that sets an event once it has been fully sent."""

    def __init__(self, body: httpx.AsyncByteStream, body_sent: trio.Event) -> None:
        self._chunks = aiter(body)
        self._body_sent = body_sent

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._chunks)
        except StopAsyncIteration:
            self._body_sent.set()
            raise


async def _error(response: Answer, *, what: str) -> ClientError:
    try:
        body = await response.read(max_bytes=MAX_ERROR_BYTES)
    except TransientError, RegistryProtocolError:
        # The status is enough to report the error.
        body = b""
    return error_of(
        response.status,
        what=what,
        host=response.host,
        body=body,
        retry_after=response.headers.get("retry-after"),
        now=time.time(),
    )


def _url(endpoint: Endpoint, root: ApiRoot, ask: Ask) -> httpx.URL:
    try:
        # Paths under /v2/ are relative to the endpoint's API root.
        url = httpx.URL(root.url + ask.url.removeprefix("/v2/") if ask.url.startswith("/v2/") else ask.url)
    except httpx.InvalidURL as exc:
        raise RegistryProtocolError(
            f"{endpoint.host} sent an invalid URL: {redact_url(ask.url)[:200]!r}"
        ) from exc
    return _with_query(url, [*ask.query, *([("ns", endpoint.registry)] if endpoint.is_mirror else [])])


def _with_query(url: httpx.URL, query: Sequence[tuple[str, str]]) -> httpx.URL:
    # Unlike httpx's merging, this keeps repeated parameters, such as scopes, and preserves the existing query
    # byte for byte, because an upload URL may be signed.
    if not query:
        return url
    return url.copy_with(query=b"&".join(part for part in (url.query, urlencode(query).encode()) if part))


def _host(url: httpx.URL) -> str:
    return url.netloc.decode("ascii")


def _origin(url: httpx.URL) -> tuple[str, bytes]:
    return url.scheme, url.netloc


def _scopes_of(url: httpx.URL) -> Scopes:
    """Return the token scope for pulling from the repository in `url`, or () if `url` names none.

    The server's authentication challenge may ask for further scopes.
    """
    match = _CONTENT_PATH.fullmatch(url.path)
    return () if match is None else (f"repository:{match[1]}:pull",)


def _keep_tls(current: httpx.URL, target: httpx.URL, *, host: str) -> httpx.URL:
    """Return the URL to follow, refusing a downgrade from HTTPS to HTTP.

    A registry behind a TLS-terminating proxy often reports its own URL as http://. That URL is upgraded.
    """
    if current.scheme != "https" or target.scheme == "https":
        return target
    if target.host == current.host and target.port in {None, current.port}:
        return target.copy_with(scheme="https", port=current.port)
    if target.path.startswith("/v2/"):
        server, remedy = _host(target), "correct its public URL (X-Forwarded-Proto behind a proxy)"
    else:
        server, remedy = f"the blob store {_host(target)}", "give the store TLS, or turn off redirects to it"
    raise RegistryProtocolError(
        f"refusing a redirect from {host} to {server} without TLS: the registry's operator must {remedy}"
    )
