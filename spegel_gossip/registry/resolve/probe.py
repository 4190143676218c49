"""Probes a registry with an anonymous manifest `HEAD` request to the endpoints that containerd uses."""

from __future__ import annotations

import errno
import json
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from functools import lru_cache, partial
from typing import Final
from urllib.parse import unquote, urlencode, urljoin, urlsplit
from urllib.request import parse_http_list

import certifi
import httpcore
import trio

from spegel_gossip.net.proxies import Proxies, is_loopback
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.errors import InvalidDigestError
from spegel_gossip.oci.media_type import MANIFESTS
from spegel_gossip.oci.reference import Reference
from spegel_gossip.version import __version__

PROBE_TIMEOUT: Final = 2.9
"""Seconds for a whole probe, including the token request and redirects."""

MIN_SILENCE: Final = 1.8
"""Seconds that an HTTP request must go unanswered before the registry counts as down.

All requests of a probe share one deadline, so the last request may time out sooner than this. The registry
then counts as slow, not down.
"""

NEXT_ENDPOINT_AFTER: Final = 1.0
"""Seconds after which a probe stops trying registry endpoints in turn, and tries the rest in parallel."""

MAX_LOOP_LAG: Final = 1.0
"""Seconds of event loop lag above which a failed probe is blamed on this process, not on the registry."""

LAG_SAMPLE_INTERVAL: Final = 0.1
ATTEMPTS_WHEN_STALLED: Final = 2

MAX_REDIRECTS: Final = 5
MAX_TOKEN_BYTES: Final = 256 * 1024

_HEADERS: Final = {
    "User-Agent": f"spegel-gossip/{__version__} (probe)",
    "Accept": ", ".join([*sorted(MANIFESTS), "*/*"]),
}
_LOCAL_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})


class Outcome(IntEnum):
    """The result of probing a registry endpoint, ordered from best to worst.

    If a registry has several endpoints, the best of their results is used.
    """

    FOUND = auto()
    DENIED = auto()

    INCONCLUSIVE = auto()
    """A certificate error, an unexpected response, or a slow registry."""

    THROTTLED = auto()
    NOT_FOUND = auto()
    FAILED = auto()

    UNREACHABLE = auto()
    """The connection attempt timed out. This result applies to all images in the registry."""

    @property
    def is_failure(self) -> bool:
        return self >= Outcome.FAILED


_BY_STATUS: Final = {
    200: Outcome.FOUND,
    401: Outcome.DENIED,
    403: Outcome.DENIED,
    404: Outcome.NOT_FOUND,
    429: Outcome.THROTTLED,
}


@dataclass(frozen=True, slots=True)
class ProbeResult:
    outcome: Outcome
    detail: str
    """A description for operators, such as `registry.example: connection refused`."""

    server: ProbeResult | None = None
    """The result of probing the upstream registry itself.

    Any other mirrors in hosts.toml are probed first. This is None if the probe ended at one of those mirrors.
    """

    digest: Digest | None = None
    """The digest in the registry's `Docker-Content-Digest` response header, if any."""

    is_server_error: bool = False
    """Whether the failure is a 5xx response."""


class Prober:
    """Checks whether an upstream registry is reachable and has an image.

    The callbacks passed to the constructor run in a worker thread, so they may block.
    """

    def __init__(
        self, endpoints_of: Callable[[str], Sequence[RegistryEndpoint]], proxies: Callable[[], Proxies]
    ) -> None:
        self._endpoints_of = endpoints_of
        self._proxies = proxies

    async def probe(self, name: Reference) -> ProbeResult:
        """Probe the registry of an image.

        A probe that fails while this process is frozen or starved of CPU is repeated, because the registry
        may not be at fault.
        """
        for _ in range(ATTEMPTS_WHEN_STALLED):
            stalled = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_detect_stall, stalled)
                result = await self._probe_once(name)
                nursery.cancel_scope.cancel()
            if not (result.outcome.is_failure and stalled.is_set()):
                return result
        return ProbeResult(Outcome.INCONCLUSIVE, "the mirror process stalled while probing the registry")

    async def _probe_once(self, name: Reference) -> ProbeResult:
        try:
            probes = await trio.to_thread.run_sync(self._prepare, name, abandon_on_cancel=True)
        except (OSError, ValueError) as exc:
            return ProbeResult(Outcome.INCONCLUSIVE, f"cannot determine the registry's address: {exc}")
        if not probes:
            return ProbeResult(Outcome.FAILED, "hosts.toml lists only this mirror and no upstream server")
        started_at = trio.current_time()
        results: dict[_EndpointProbe, ProbeResult] = {}

        async def run(probe: _EndpointProbe, done: trio.Event) -> None:
            results[probe] = await probe.run(started_at + PROBE_TIMEOUT)
            # With its credentials and CA, containerd would probably get no further than this endpoint.
            if results[probe].outcome <= Outcome.INCONCLUSIVE:
                nursery.cancel_scope.cancel()
            done.set()

        async with trio.open_nursery() as nursery:
            for probe in probes:
                nursery.start_soon(run, probe, done := trio.Event())
                with trio.move_on_at(started_at + NEXT_ENDPOINT_AFTER):
                    await done.wait()
        return replace(
            min(results.values(), key=lambda result: result.outcome), server=results.get(probes[-1])
        )

    def _prepare(self, name: Reference) -> list[_EndpointProbe]:
        proxies = self._proxies()
        usable = (
            endpoint
            for endpoint in self._endpoints_of(name.registry)
            if endpoint.can_resolve_tags or name.digest
        )
        return [_EndpointProbe(endpoint, name, proxies) for endpoint in usable]


@dataclass(frozen=True, slots=True)
class _Response:
    status: int
    headers: Mapping[str, str]
    body: bytes
    url: str


class _EndpointProbe:
    """Probes one registry endpoint, requesting an anonymous token first if the endpoint requires one."""

    def __init__(self, endpoint: RegistryEndpoint, name: Reference, proxies: Proxies) -> None:
        self._name = name
        self._proxies = proxies
        self._tls = partial(
            _tls_context, tuple(_read_all(endpoint.ca_files)), skip_verify=endpoint.skip_verify
        )
        if endpoint.url.startswith("https:"):
            self._tls()  # fills the cache here, in a worker thread
        self._host = urlsplit(endpoint.url).netloc
        query = "" if self._host == name.registry else f"?{urlencode({'ns': name.registry})}"
        self._url = f"{endpoint.url}/{name.repository}/manifests/{name.digest or name.tag}{query}"
        self._pools: dict[tuple[str, str | None], httpcore.AsyncConnectionPool] = {}
        self._requested_at = 0.0
        self._has_connected = False
        self._last_status = 0
        self._digest: Digest | None = None

    async def run(self, deadline: float) -> ProbeResult:
        try:
            outcome, detail = await self._classify(deadline)
        finally:
            with trio.move_on_after(0.05) as closing:
                closing.shield = True
                for pool in self._pools.values():
                    await pool.aclose()
        return ProbeResult(
            outcome, f"{self._host}: {detail}", digest=self._digest, is_server_error=self._last_status >= 500
        )

    async def _classify(self, deadline: float) -> tuple[Outcome, str]:
        try:
            with trio.move_on_at(deadline):
                status = self._last_status = await self._status()
                other = Outcome.FAILED if status >= 500 else Outcome.INCONCLUSIVE
                return _BY_STATUS.get(status, other), f"HTTP {status}"
        except (httpcore.NetworkError, httpcore.RemoteProtocolError, OSError) as exc:
            return _classify_error(exc)
        except httpcore.ProxyError as exc:
            return Outcome.FAILED if str(exc).startswith("5") else Outcome.INCONCLUSIVE, f"proxy error {exc}"
        except Exception as exc:  # noqa: BLE001 - a malformed response is no outage, and must not stop the node
            return Outcome.INCONCLUSIVE, f"unusable response ({type(exc).__name__})"
        if deadline - self._requested_at < MIN_SILENCE:
            return Outcome.INCONCLUSIVE, "the registry responded too slowly for the probe to finish"
        return Outcome.FAILED if self._has_connected else Outcome.UNREACHABLE, "timed out"

    async def _status(self) -> int:
        response = await self._follow("HEAD", self._url)
        token_url = _token_url(response.headers.get("www-authenticate", ""), self._name.repository)
        if response.status != 401 or token_url is None:
            return response.status
        granted = await self._follow("GET", token_url)
        if granted.status != 200:
            return granted.status if granted.status == 429 or granted.status >= 500 else 401
        document = json.loads(granted.body)
        token = document.get("token") or document["access_token"]
        return (await self._follow("HEAD", response.url, token)).status

    async def _follow(self, method: str, url: str, token: str = "") -> _Response:
        response = await self._request(method, url, token)
        for _ in range(MAX_REDIRECTS):
            if response.status // 100 != 3 or "location" not in response.headers:
                break
            target = urljoin(response.url, response.headers["location"])
            is_same_origin = urlsplit(target)[:2] == urlsplit(url)[:2]
            response = await self._request(method, target, token if is_same_origin else "")
        return response

    async def _request(self, method: str, url: str, token: str) -> _Response:
        self._host, self._requested_at = urlsplit(url).netloc, trio.current_time()
        headers = {"Host": self._host, **_HEADERS} | ({"Authorization": f"Bearer {token}"} if token else {})
        body = b""
        async with self._pool(url).stream(
            method, url, headers=list(headers.items()), extensions={"trace": self._trace}
        ) as response:
            async for chunk in response.aiter_stream():
                body = (body + chunk)[:MAX_TOKEN_BYTES]
        fields = {key.decode().lower(): value.decode("latin-1") for key, value in reversed(response.headers)}
        if method == "HEAD" and response.status == 200:
            with suppress(InvalidDigestError):
                self._digest = Digest.parse(fields.get("docker-content-digest", ""))
        return _Response(response.status, fields, body, url)

    async def _trace(self, event: str, _info: object) -> None:
        self._has_connected |= event.endswith("connect_tcp.complete")

    def _pool(self, url: str) -> httpcore.AsyncConnectionPool:
        proxy = None if is_loopback(urlsplit(url).hostname or "") else self._proxies.proxy_of(url)
        scheme = urlsplit(url).scheme
        if (scheme, proxy) not in self._pools:
            self._pools[scheme, proxy] = httpcore.AsyncConnectionPool(
                ssl_context=self._tls() if scheme == "https" else None,
                proxy=None if proxy is None else _proxy(proxy),
            )
        return self._pools[scheme, proxy]


async def _detect_stall(stalled: trio.Event) -> None:
    while not stalled.is_set():
        due_at = trio.current_time() + LAG_SAMPLE_INTERVAL
        await trio.sleep_until(due_at)
        if trio.current_time() - due_at > MAX_LOOP_LAG:
            stalled.set()


def _proxy(url: str) -> httpcore.Proxy:
    parts = urlsplit(url)
    auth = (unquote(parts.username), unquote(parts.password or "")) if parts.username else None
    return httpcore.Proxy(url, auth=auth)


def _token_url(challenge: str, repository: str) -> str | None:
    """Return the token URL for a `Bearer` authentication challenge, or None for any other challenge."""
    scheme, _, rest = challenge.strip().partition(" ")
    pairs = (item.partition("=") for item in parse_http_list(rest))
    parameters = {key.strip().lower(): value.strip(' "') for key, _, value in pairs}
    if scheme.lower() != "bearer" or not (realm := parameters.get("realm")):
        return None
    query = {"scope": f"repository:{repository}:pull"}
    query |= {key: parameters[key] for key in ("service", "scope") if parameters.get(key)}
    return f"{realm}{'&' if '?' in realm else '?'}{urlencode(query)}"


def _classify_error(error: BaseException) -> tuple[Outcome, str]:
    while not isinstance(error, ssl.SSLError) and (cause := _cause_of(error)) is not None:
        error = cause
    if isinstance(error, ssl.SSLError):
        # A load balancer without backends closes the connection during the handshake.
        if isinstance(error, ssl.SSLEOFError | ssl.SSLSyscallError) or "EOF" in (error.reason or ""):
            return Outcome.FAILED, "connection closed"
        return Outcome.INCONCLUSIVE, f"TLS error ({error.reason})"
    if isinstance(error, socket.gaierror):
        return Outcome.FAILED, "DNS lookup failed"
    if isinstance(error, OSError) and error.errno:
        outcome = Outcome.INCONCLUSIVE if error.errno in _LOCAL_ERRORS else Outcome.FAILED
        return outcome, os.strerror(error.errno).lower()
    return Outcome.FAILED, "connection closed"


def _cause_of(error: BaseException) -> BaseException | None:
    if isinstance(error, BaseExceptionGroup):
        first: BaseException = error.exceptions[0]
        return first
    if isinstance(error, OSError) and error.errno:
        return None
    return error.__cause__ or error.__context__


def _read_all(paths: Sequence[str]) -> Iterator[str]:
    for path in paths:
        # The node's CA file may not be mounted in the pod. The resulting TLS error does not count as an
        # outage.
        with suppress(OSError), open(path, encoding="ascii", errors="ignore") as file:  # noqa: PTH123
            yield file.read()


@lru_cache(maxsize=8)  # loading the system's authorities takes longer than a probe
def _tls_context(authorities: tuple[str, ...], *, skip_verify: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if skip_verify:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context
    system = ssl.get_default_verify_paths()
    with suppress(OSError):
        context.load_verify_locations(system.cafile or certifi.where(), system.capath)
    for authority in authorities:
        with suppress(ssl.SSLError, ValueError):
            context.load_verify_locations(cadata=authority)
    return context
