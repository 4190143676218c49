"""Credentials for the Kubernetes API server, and plain requests to it. Every call blocks.

Import this module lazily, because the Kubernetes client adds over a third to a new mirror's memory. Requests
avoid its generated classes: importing `CoreV1Api` takes over a second of CPU time while a new node waits.
"""

import json
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlencode

import urllib3
from kubernetes.client import ApiClient, Configuration
from kubernetes.config import ConfigException, load_incluster_config

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.net.certificates import VERIFY_FLAGS
from spegel_gossip.net.proxies import Proxies

API_CONNECT_TIMEOUT: Final = 5.0
REQUEST_TIMEOUT: Final = 5.0

WATCH_DURATION: Final = 240.0
"""Seconds after which the API server is asked to end a watch."""

WATCH_SLACK: Final = 10.0
"""Seconds beyond `WATCH_DURATION` after which a watch that sends nothing is considered broken."""

MAX_NODE_BYTES: Final = 4 * 1024 * 1024
MAX_LIST_BYTES: Final = 16 * 1024 * 1024

MAX_LINE_BYTES: Final = 2 * 1024 * 1024
"""Maximum size of one watch event. An object in etcd is at most 1.5 MiB."""

_CHUNK: Final = 64 * 1024

PAGE_SIZE: Final = 50

JSON_PATCH: Final = "application/json-patch+json"

type Configure = Callable[[Configuration], None]


class ApiRequestError(SpegelGossipError):
    """A Kubernetes object could not be read or changed. A retry may succeed."""


class NoSuchObjectError(ApiRequestError):
    """The API server has no such object, or does not serve that version of its kind."""


def configure_in_cluster(configuration: Configuration) -> None:
    """Load the pod's ServiceAccount credentials.

    Raises:
        ConfigException: no credentials were found, for example outside a pod.
    """
    load_incluster_config(configuration)  # type: ignore[no-untyped-call]  # ships no types
    use_proxy_from_environment(configuration)


def use_proxy_from_environment(configuration: Configuration) -> None:
    """Set the API client's proxy from HTTPS_PROXY and NO_PROXY, following Go's rules.

    The Python client's own rules ignore CIDR ranges in NO_PROXY.
    """
    configuration.proxy = Proxies().proxy_of(configuration.host)
    configuration.no_proxy = ""


def _api_client(configuration: Configuration) -> ApiClient:
    """Return a client that verifies certificates as kubectl does.

    Raises:
        OSError: the cluster's CA cannot be loaded.
    """
    client = ApiClient(configuration)
    if configuration.host.startswith("https:"):
        context = ssl.create_default_context(cafile=configuration.ssl_ca_cert)
        context.verify_flags = VERIFY_FLAGS
        context.hostname_checks_common_name = False
        # The Kubernetes client has no setting for a TLS context, so give it to urllib3.
        pools = client.rest_client.pool_manager
        pools.connection_pool_kw["ssl_context"] = context
        if proxy := pools.connection_pool_kw.get("_proxy_config"):
            pools.connection_pool_kw["_proxy_config"] = proxy._replace(ssl_context=context)
    return client


def _describe_failure(error: BaseException) -> str:
    """Return the cause of a failed request, in words that are the same on every node.

    urllib3's own messages contain the memory address of a connection object.
    """
    if isinstance(error, urllib3.exceptions.HTTPError):
        wrapped = [one for one in error.args if isinstance(one, Exception)]
        if cause := (wrapped[0] if wrapped else error.__cause__ or error.__context__):
            where = " at the proxy" if isinstance(error, urllib3.exceptions.ProxyError) else ""
            return _describe_failure(cause) + where
    if isinstance(error, TimeoutError | urllib3.exceptions.TimeoutError):
        return "the connection timed out"
    if isinstance(error, OSError) and error.strerror and error.filename is None:
        return error.strerror
    return str(error) or type(error).__name__


def watch_lines(response: urllib3.HTTPResponse) -> Iterator[bytes]:
    """Yield each event of a watch as it arrives.

    Raises:
        ApiRequestError: an event is too long.
    """
    rest = b""
    for chunk in response.stream(_CHUNK, decode_content=True):
        *lines, rest = (rest + chunk).split(b"\n")
        yield from (line for line in lines if line.strip())
        if len(rest) > MAX_LINE_BYTES:
            raise ApiRequestError(f"a watch event is longer than {MAX_LINE_BYTES} bytes")


class RestClient:
    def __init__(
        self, configure: Configure, *, kind: str, rights: str, token: Callable[[], str] | None = None
    ) -> None:
        """Load the pod's Kubernetes credentials. Errors name the `kind` of object, and the `rights` needed.

        `token` returns a bearer token to use instead of the pod's own.

        Raises:
            ConfigError: no credentials were found, or they cannot be read.
        """
        self._kind = kind
        self._rights = rights
        self._token = token
        self._configuration = Configuration()
        # We retry ourselves. urllib3's retries would triple the time to notice dropped packets.
        self._configuration.retries = False
        try:
            configure(self._configuration)
        except (ConfigException, OSError) as exc:
            raise ConfigError(
                f"no Kubernetes credentials ({exc}): run this in a pod with a ServiceAccount token"
            ) from exc

    def list_all[Item](
        self, path: str, selectors: Mapping[str, str], parse: Callable[[dict[str, Any], float], Item]
    ) -> tuple[list[Item], str]:
        """Return a collection, and its resource version. `parse` gets each object and the server's time."""
        items: list[Item] = []
        query = {**selectors, "limit": PAGE_SIZE}
        with self.pool() as pool:
            while True:
                with self.request("GET", f"{path}?{urlencode(query)}", pool=pool) as response:
                    page = json.loads(response.read(MAX_LIST_BYTES))
                    items += (parse(item, server_time(response)) for item in page["items"])
                    if not (token := page["metadata"].get("continue")):
                        return items, page["metadata"]["resourceVersion"]
                    query["continue"] = token

    @contextmanager
    def request(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        content_type: str = "application/json",
        read_timeout: float = REQUEST_TIMEOUT,
        pool: urllib3.PoolManager | None = None,
    ) -> Iterator[urllib3.HTTPResponse]:
        """Send a request, with `body` as JSON if given. Errors from parsing the response are translated too.

        A `read_timeout` below `API_CONNECT_TIMEOUT` also limits the time to connect.

        Raises:
            ApiRequestError: the request failed.
        """
        configuration: Any = self._configuration
        try:
            headers = {one["key"]: one["value"] for one in configuration.auth_settings().values()}
            if self._token is not None:
                headers = {"authorization": f"Bearer {self._token()}"}
            connections: Any = pool or self.pool()
            with (
                nullcontext() if pool else connections,
                connections.request(
                    method,
                    f"{configuration.host}{path}",
                    body=json.dumps(body) if body else None,
                    headers=headers | {"Content-Type": content_type},
                    timeout=urllib3.Timeout(
                        connect=min(API_CONNECT_TIMEOUT, read_timeout), read=read_timeout
                    ),
                    preload_content=False,
                ) as response,
            ):
                if response.status not in {HTTPStatus.OK, HTTPStatus.CREATED}:
                    raise self._error(response)
                yield response
                if pool:  # A connection with an unread body cannot be reused.
                    response.read(MAX_NODE_BYTES)
        except (urllib3.exceptions.HTTPError, ConfigException, OSError) as exc:
            raise ApiRequestError(f"cannot reach the API server: {_describe_failure(exc)}") from exc
        except (ValueError, RecursionError, LookupError, TypeError, AttributeError) as exc:
            raise ApiRequestError(f"the API server's response is not a {self._kind}") from exc

    def pool(self) -> urllib3.PoolManager:
        """Return a pool in which a series of requests shares a connection. Use it in a `with` block."""
        try:
            pool: urllib3.PoolManager = _api_client(self._configuration).rest_client.pool_manager
        except (urllib3.exceptions.HTTPError, OSError) as exc:
            raise ApiRequestError(f"cannot reach the API server: {_describe_failure(exc)}") from exc
        return pool

    def _error(self, refusal: urllib3.HTTPResponse) -> ApiRequestError:
        message = f"the API server returned {refusal.status} {refusal.reason}"
        if b"aks-node-validating-webhook" in refusal.read(MAX_NODE_BYTES):
            message += ": AKS protects a node pool's taints, so set this one with --node-init-taints instead"
        elif refusal.status == HTTPStatus.FORBIDDEN:
            message += f": allow the ServiceAccount to {self._rights}"
        return (NoSuchObjectError if refusal.status == HTTPStatus.NOT_FOUND else ApiRequestError)(message)


def server_time(response: urllib3.HTTPResponse) -> float:
    return parsedate_to_datetime(response.headers["Date"]).timestamp()
