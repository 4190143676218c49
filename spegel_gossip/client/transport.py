"""Wraps httpx and translates its exceptions into client errors."""

import os
import socket
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import trio

from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.endpoint import is_loopback
from spegel_gossip.client.errors import ClientError, RegistryProtocolError, TransientError
from spegel_gossip.client.trust import (
    checked_tls_context,
    folders_of,
    proxy_tls_context,
    unchecked_tls_context,
)
from spegel_gossip.errors import ConfigError
from spegel_gossip.net.handshakes import HandshakeGuard
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.oci.reference import MAX_PORT
from spegel_gossip.version import __version__

MAX_CAUSES = 10
"""Maximum number of chained exceptions to inspect when looking for the OS error behind an httpx error."""

HANDSHAKE_TIMEOUT = 2.0
"""Seconds to wait when probing a loopback port for TLS. Some HTTP servers never respond to a handshake."""

_UNKNOWN_NAME = frozenset({socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)})


class Clients:
    """A pool of httpx clients: one for loopback, and one for each combination of proxy and certificates.

    Requests to loopback never use a proxy, because the proxy would connect to its own machine. They also skip
    certificate verification, because a server behind `kubectl port-forward` or `ssh -L` has a certificate for
    another host name.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self._loopback = _new_client(config, unchecked_tls_context())
        self._proxies = Proxies()
        self._remote: dict[tuple[str | None, tuple[Path, ...]], httpx.AsyncClient] = {}

    def build_request(
        self,
        method: str,
        url: httpx.URL | str,
        *,
        headers: Mapping[str, str],
        content: httpx.AsyncByteStream | bytes | None = None,
    ) -> httpx.Request:
        return self._loopback.build_request(method, url, headers=headers, content=content)

    async def send(self, request: httpx.Request) -> httpx.Response:
        """Send a request and return the response with its body unread.

        Raises:
            httpx.InvalidURL: the URL is invalid.
            ConfigError: the proxy or certificates in the environment are unusable.
        """
        _check_port(request.url)
        request.extensions["trace"] = HandshakeGuard().trace
        return await self._client_of(request.url).send(request, stream=True)

    def way_to(self, url: httpx.URL) -> str:
        """Describe a URL's host, and any proxy in use, for an error message."""
        host = url.netloc.decode("ascii")
        proxy = None if is_loopback(host) else self._proxies.proxy_of(str(url))
        if proxy is None:
            return host
        return f"{host} through the proxy {httpx.URL(proxy).netloc.decode('ascii')}"

    def _client_of(self, url: httpx.URL) -> httpx.AsyncClient:
        if is_loopback(url.netloc.decode("ascii")):
            return self._loopback
        route = self._proxies.proxy_of(str(url)), folders_of(url.netloc.decode("ascii"))
        if route not in self._remote:
            self._remote[route] = self._new_client_for(*route)
        return self._remote[route]

    def _new_client_for(self, proxy: str | None, folders: Sequence[Path]) -> httpx.AsyncClient:
        config = self.config
        context = (
            unchecked_tls_context() if config.skip_verify else checked_tls_context(folders, config.ca_files)
        )
        if proxy is None:
            return _new_client(self.config, context)
        try:
            url = httpx.URL(proxy)
            _check_port(url)
            proxy_context = proxy_tls_context() if url.scheme == "https" else None
            return _new_client(self.config, context, proxy=httpx.Proxy(url, ssl_context=proxy_context))
        except (ValueError, httpx.InvalidURL) as exc:
            raise ConfigError(
                f"the proxy in HTTP_PROXY, HTTPS_PROXY or ALL_PROXY cannot be used ({exc}): set it to an "
                "http://, https:// or socks5:// URL, or unset it"
            ) from exc

    async def aclose(self) -> None:
        for client in (self._loopback, *self._remote.values()):
            await client.aclose()


def _check_port(url: httpx.URL) -> None:
    # The OS would reduce the port modulo 65536 and connect to the wrong service.
    if url.port is not None and not 0 < url.port <= MAX_PORT:
        raise httpx.InvalidURL(f"invalid port {url.port}")


def _new_client(
    config: ClientConfig, context: ssl.SSLContext, *, proxy: httpx.Proxy | None = None
) -> httpx.AsyncClient:
    """Create a client without automatic redirects, compression or read timeout.

    Callers apply their own read timeouts.
    """
    return httpx.AsyncClient(
        headers={"User-Agent": f"spegel-gossip/{__version__}", "Accept-Encoding": "identity"},
        timeout=httpx.Timeout(None, connect=config.connect_timeout, write=config.stall_timeout),
        limits=httpx.Limits(max_connections=None, max_keepalive_connections=2 * config.blobs_at_once),
        verify=context,
        follow_redirects=False,
        proxy=proxy,
        trust_env=False,
    )


class Answer:
    """A streaming HTTP response. The caller must close it."""

    def __init__(self, response: httpx.Response, host: str, *, config: ClientConfig | None = None) -> None:
        self._config = config or ClientConfig()
        self._waited = 0.0
        self._received = 0
        self.status = response.status_code
        self.headers = response.headers
        self.url = response.url
        self.host = host
        self._response = response
        self._raw: AsyncIterator[bytes] | None = None

    @property
    def is_page(self) -> bool:
        """Whether the response is HTML, which the registry API never returns."""
        return str(self.headers.get("content-type", "")).lower().startswith("text/html")

    @property
    def redirected(self) -> httpx.Request | None:
        """The request that this response redirects to, or None if the response is not a redirect."""
        return self._response.next_request

    async def read_some(self) -> bytes:
        """Return the next chunk of the response body, or b"" at the end of the body.

        Chunks are not decompressed, because a blob's digest is computed over the raw bytes.

        Raises:
            TransientError: the connection closed early or stalled.
        """
        timeout = self._config.stall_timeout
        is_first = self._raw is None
        if self._raw is None:
            self._raw = self._response.aiter_raw()
            # A pull-through cache may send the headers at once and only then fetch the blob.
            timeout = self._config.store_timeout
        started_at = trio.current_time()
        try:
            with trio.fail_after(timeout):
                while not (data := await anext(self._raw)):
                    pass
        except StopAsyncIteration:
            return b""
        except trio.TooSlowError as exc:
            raise TransientError(
                f"{self.host} sent nothing for {timeout:.0f} s: try again later", is_unreachable=is_first
            ) from exc
        except httpx.TransportError as exc:
            raise failure_of(exc, self.host) from exc
        self._check_rate(0.0 if is_first else trio.current_time() - started_at, len(data))
        return data

    def _check_rate(self, waited: float, received: int) -> None:
        """Raise `TransientError` if data arrives so slowly that the transfer counts as stalled.

        Only the time spent waiting for the network is counted.
        """
        self._waited += waited
        self._received += received
        if self._waited >= self._config.stall_timeout:
            if self._received < self._config.stall_bytes:
                raise TransientError(
                    f"{self.host} sent only {self._received} bytes in {self._waited:.0f} s: try again later"
                )
            self._waited, self._received = 0.0, 0

    async def read(self, *, max_bytes: int) -> bytes:
        """Return the whole body.

        Raises:
            RegistryProtocolError: the body exceeds `max_bytes`.
            TransientError: the connection closed early.
        """
        content = bytearray()
        while data := await self.read_some():
            content += data
            if len(content) > max_bytes:
                raise RegistryProtocolError(
                    f"response from {self.host} is too large: more than {max_bytes} bytes"
                )
        return bytes(content)

    async def aclose(self) -> None:
        """Release the connection, even if the calling task is being cancelled."""
        with trio.CancelScope(shield=True):
            await self._response.aclose()
            if self._raw is not None:
                # Finish the suspended generator now. Otherwise the garbage collector would finalise it at an
                # arbitrary time, in an arbitrary task.
                with suppress(httpx.HTTPError, httpx.StreamError):
                    async for _ in self._raw:
                        pass


async def speaks_tls(host: str, port: int) -> bool:
    """Return whether the server on a loopback port completes a TLS handshake."""
    with trio.move_on_after(HANDSHAKE_TIMEOUT):
        try:
            async with await trio.open_tcp_stream(host, port) as stream:
                await trio.SSLStream(stream, unchecked_tls_context(), server_hostname=host).do_handshake()
                return True
        except OSError, trio.BrokenResourceError:
            pass
    return False


async def send(clients: Clients, request: httpx.Request) -> Answer:
    """Send a request and return the response with its body unread.

    Raises:
        TransientError: the request failed and may be retried.
        RegistryProtocolError: the request failed permanently.
    """
    host = request.url.netloc.decode("ascii")
    try:
        return Answer(await clients.send(request), host, config=clients.config)
    except httpx.TransportError as exc:
        raise failure_of(exc, clients.way_to(request.url)) from exc
    except (httpx.InvalidURL, UnicodeError) as exc:
        # The port is out of range, or a DNS label is too long.
        raise RegistryProtocolError(
            f"invalid URL for {host} or its proxy ({exc}): check the host name and port"
        ) from exc


def failure_of(error: httpx.TransportError, host: str) -> ClientError:
    """Convert an httpx transport error to a client error."""
    for cause in _causes(error):
        match cause:
            case ssl.SSLCertVerificationError(verify_code=10):  # X509_V_ERR_CERT_HAS_EXPIRED
                return RegistryProtocolError(
                    f"the certificate of {host} has expired: renew the certificate, or correct this "
                    "machine's clock"
                )
            case ssl.SSLCertVerificationError():
                return RegistryProtocolError(
                    f"the certificate of {host} is not trusted ({cause.verify_message}): add its CA to the "
                    "system trust store, or point SSL_CERT_FILE to a CA bundle"
                )
            case ssl.SSLError() if isinstance(error, httpx.ConnectError):
                return RegistryProtocolError(
                    f"TLS handshake with {host} failed ({cause.reason or cause}): for a registry without "
                    "TLS, use --plain-http"
                )
            case socket.gaierror() if cause.errno in _UNKNOWN_NAME:
                return RegistryProtocolError(f"no such host: {host}: check the name")
            case _:
                continue
    match error:
        case httpx.ConnectTimeout():
            return TransientError(f"connection to {host} timed out: check the network", is_unreachable=True)
        case httpx.ConnectError() | httpx.ProxyError():
            return TransientError(
                f"cannot connect to {host} ({_detail(error)}): check that it is running",
                is_unreachable=True,
            )
        case httpx.TimeoutException():
            return TransientError(f"the transfer with {host} stalled: try again later")
        case httpx.UnsupportedProtocol():
            return RegistryProtocolError(f"{host} redirected to a URL that is not HTTP")
        case httpx.RemoteProtocolError() if "URL in location" in str(error):
            return RegistryProtocolError(f"{host} redirected to an invalid URL ({error})")
        case _:
            return TransientError(f"the connection to {host} broke ({_detail(error)}): try again later")


def _causes(error: BaseException) -> list[BaseException]:
    found: list[BaseException] = []
    waiting: list[BaseException | None] = [error.__cause__, error.__context__]
    while waiting and len(found) < MAX_CAUSES:
        cause = waiting.pop(0)
        if cause is None or cause in found:
            continue
        found.append(cause)
        waiting += [cause.__cause__, cause.__context__]
        if isinstance(cause, BaseExceptionGroup):
            # The group has one exception for each address that was tried.
            waiting += cause.exceptions[:MAX_CAUSES]
    return found


def _detail(error: Exception) -> str:
    for cause in _causes(error):
        if isinstance(cause, OSError) and cause.errno is not None and cause.errno > 0:
            return os.strerror(cause.errno).lower()
    return str(error) or type(error).__name__
