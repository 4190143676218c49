"""Plain requests to the Kubernetes API server. Every call blocks.

Import this module lazily, for the reason given in `kubernetes.py`. It uses the client's credentials and
connections, but not `CoreV1Api`, whose import takes over a second of CPU time while a new node waits.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import urllib3
from kubernetes.client import ApiClient, Configuration
from kubernetes.config import ConfigException

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.membership.discovery.kubernetes import MAX_LIST_BYTES, MAX_NODE_BYTES, client_configuration

REQUEST_TIMEOUT: Final = 5.0

PAGE_SIZE: Final = 50

JSON_PATCH: Final = "application/json-patch+json"

Configure = Callable[[Configuration], None]
_Item = TypeVar("_Item")


class ApiRequestError(SpegelGossipError):
    """A Kubernetes object could not be read or changed. A retry may succeed."""


class NoSuchObjectError(ApiRequestError):
    """The API server has no such object, or does not serve that version of its kind."""


class RestClient:
    def __init__(
        self, configure: Configure, *, kind: str, rights: str, token: Callable[[], str] | None = None
    ) -> None:
        """Load the pod's Kubernetes credentials. Errors name the `kind` of object, and the `rights` needed.

        `token` returns a bearer token to use instead of the pod's own.

        Raises:
            ConfigError: no credentials were found.
        """
        self._kind = kind
        self._rights = rights
        self._token = token
        try:
            self._configuration = client_configuration(configure)
        except ConfigException as exc:
            raise ConfigError(
                f"no Kubernetes credentials ({exc}): run this in a pod with a ServiceAccount token"
            ) from exc

    def list_all(
        self, path: str, selectors: Mapping[str, str], parse: Callable[[dict[str, Any], float], _Item]
    ) -> tuple[list[_Item], str]:
        """Return a collection, and its resource version. `parse` gets each object and the server's time."""
        items: list[_Item] = []
        query = {**selectors, "limit": PAGE_SIZE}
        with self._pool() as pool:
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

        Raises:
            ApiRequestError: the request failed.
        """
        configuration: Any = self._configuration
        try:
            headers = {one["key"]: one["value"] for one in configuration.auth_settings().values()}
            if self._token is not None:
                headers = {"authorization": f"Bearer {self._token()}"}
            connections: Any = pool or self._pool()
            with (
                nullcontext() if pool else connections,
                connections.request(
                    method,
                    f"{configuration.host}{path}",
                    body=json.dumps(body) if body else None,
                    headers=headers | {"Content-Type": content_type},
                    timeout=urllib3.Timeout(connect=REQUEST_TIMEOUT, read=read_timeout),
                    preload_content=False,
                ) as response,
            ):
                if response.status not in {HTTPStatus.OK, HTTPStatus.CREATED}:
                    raise self._error(response)
                yield response
        except (urllib3.exceptions.HTTPError, ConfigException, OSError) as exc:
            raise ApiRequestError(f"cannot reach the API server: {exc}") from exc
        except (ValueError, RecursionError, LookupError, TypeError, AttributeError) as exc:
            raise ApiRequestError(f"the API server's response is not a {self._kind}") from exc

    def _pool(self) -> urllib3.PoolManager:
        try:
            pool: urllib3.PoolManager = ApiClient(self._configuration).rest_client.pool_manager
        except (urllib3.exceptions.HTTPError, OSError) as exc:
            raise ApiRequestError(f"cannot reach the API server: {exc}") from exc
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
