"""Watches Kubernetes Nodes for one taint, and removes it. Every call blocks.

Import this module lazily, for the reason given in `kubernetes.py`. It uses the client's credentials and
connections, but not `CoreV1Api`, whose import takes over a second of CPU time while a new node waits.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote, urlencode

import urllib3
from kubernetes.client import ApiClient, Configuration
from kubernetes.config import ConfigException

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.membership.discovery.kubernetes import (
    MAX_LIST_BYTES,
    MAX_NODE_BYTES,
    WATCH_DURATION,
    WATCH_SLACK,
    client_configuration,
    configure_in_cluster,
    watch_lines,
)

REQUEST_TIMEOUT: Final = 5.0

PAGE_SIZE: Final = 50


class TaintError(SpegelGossipError):
    """A Node could not be read or updated. A retry may succeed."""


@dataclass(frozen=True, slots=True)
class NodeChanged:
    name: str
    has_taint: bool
    """False if the Node was deleted."""

    age: float
    """Seconds since the Node was created, on the API server's clock."""


class StartupTaint:
    def __init__(
        self, key: str, *, configure: Callable[[Configuration], None] = configure_in_cluster
    ) -> None:
        """Load the pod's Kubernetes credentials.

        Raises:
            ConfigError: no credentials were found.
        """
        self.key = key
        self._version = ""
        try:
            self._configuration = client_configuration(configure)
        except ConfigException as exc:
            raise ConfigError(
                f"no Kubernetes credentials ({exc}): run this in a pod with a ServiceAccount token"
            ) from exc

    def remove(self, node: str) -> bool:
        """Remove the taint from a Node, with any value and effect, and return whether the Node had it.

        Raises:
            TaintError: a request failed, or the taints changed concurrently.
        """
        path = f"/{quote(node, safe='')}"
        with self._request(path) as response:
            taints = _taints(json.loads(response.read(MAX_NODE_BYTES)))
            remaining = [taint for taint in taints if taint["key"] != self.key]
        if remaining == taints:
            return False
        # Several controllers edit the taints of a new node. The `test` operation makes the patch fail
        # instead of overwriting their changes.
        patch = [
            {"op": "test", "path": "/spec/taints", "value": taints},
            {"op": "replace", "path": "/spec/taints", "value": remaining},
        ]
        with self._request(path, patch=patch):
            return True

    def count_nodes(self) -> int:
        """Return the number of Nodes, at the cost of reading one.

        Raises:
            TaintError: the request failed.
        """
        with self._request("?limit=1") as response:
            page = json.loads(response.read(MAX_NODE_BYTES))
            remaining = page["metadata"]["remainingItemCount"] if page["metadata"].get("continue") else 0
            return len(page["items"]) + int(remaining)

    def watch(self, *, node: str = "", duration: float = WATCH_DURATION) -> Iterator[NodeChanged]:
        """Yield the changes of all Nodes, or of one, for at most `duration` seconds.

        A watch continues where the previous one ended. The first one, and one after a failure, begins with
        the current state of each Node.

        Raises:
            SpegelGossipError: the watch failed.
        """
        selector = f"metadata.name={node}" if node else ""
        listed, version = ([], self._version) if self._version else self._list(selector)
        self._version = ""
        duration = min(duration, WATCH_DURATION)
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "fieldSelector": selector,
            "resourceVersion": version,
            "timeoutSeconds": math.ceil(duration),
        }
        with self._request(f"?{urlencode(query)}", read_timeout=duration + WATCH_SLACK) as response:
            offset = _server_time(response) - time.monotonic()
            yield from listed
            for event in map(json.loads, watch_lines(response)):
                if event["type"] == "ERROR":
                    raise TaintError(f"the API server ended the watch: {event['object'].get('message')}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    yield self._change(event["object"], time.monotonic() + offset, event["type"])
        self._version = version

    def _list(self, selector: str) -> tuple[list[NodeChanged], str]:
        """Return the Nodes and their resource version. k3s may refuse a watch that has no version."""
        nodes: list[NodeChanged] = []
        query = {"fieldSelector": selector, "limit": PAGE_SIZE}
        with self._pool() as pool:
            while True:
                with self._request(f"?{urlencode(query)}", pool=pool) as response:
                    page = json.loads(response.read(MAX_LIST_BYTES))
                    nodes += (self._change(node, _server_time(response)) for node in page["items"])
                    if not (token := page["metadata"].get("continue")):
                        return nodes, page["metadata"]["resourceVersion"]
                    query["continue"] = token

    def _pool(self) -> urllib3.PoolManager:
        try:
            pool: urllib3.PoolManager = ApiClient(self._configuration).rest_client.pool_manager
        except (urllib3.exceptions.HTTPError, OSError) as exc:
            raise TaintError(f"cannot reach the API server: {exc}") from exc
        return pool

    def _change(self, node: dict[str, Any], now: float, event: str = "ADDED") -> NodeChanged:
        metadata = node["metadata"]
        taints = [] if event == "DELETED" else _taints(node)
        return NodeChanged(
            name=str(metadata["name"]),
            has_taint=any(taint["key"] == self.key for taint in taints),
            age=now - datetime.fromisoformat(metadata["creationTimestamp"]).timestamp(),
        )

    @contextmanager
    def _request(
        self,
        path: str,
        *,
        patch: object = None,
        read_timeout: float = REQUEST_TIMEOUT,
        pool: urllib3.PoolManager | None = None,
    ) -> Iterator[urllib3.HTTPResponse]:
        """Get or patch `path` under /api/v1/nodes. Errors from parsing the response are translated too."""
        configuration: Any = self._configuration
        try:
            headers = {one["key"]: one["value"] for one in configuration.auth_settings().values()}
            connections: Any = pool or self._pool()
            with (
                nullcontext() if pool else connections,
                connections.request(
                    "PATCH" if patch else "GET",
                    f"{configuration.host}/api/v1/nodes{path}",
                    body=json.dumps(patch) if patch else None,
                    headers=headers | {"Content-Type": "application/json-patch+json"},
                    timeout=urllib3.Timeout(connect=REQUEST_TIMEOUT, read=read_timeout),
                    preload_content=False,
                ) as response,
            ):
                if response.status != HTTPStatus.OK:
                    raise TaintError(
                        f"the API server returned {response.status} {response.reason}{_remedy(response)}"
                    )
                yield response
        except (urllib3.exceptions.HTTPError, ConfigException, OSError) as exc:
            raise TaintError(f"cannot reach the API server: {exc}") from exc
        except (ValueError, RecursionError, KeyError, TypeError, AttributeError) as exc:
            raise TaintError("the API server's response is not a Node") from exc


def _server_time(response: urllib3.HTTPResponse) -> float:
    return parsedate_to_datetime(response.headers["Date"]).timestamp()


def _taints(node: dict[str, Any]) -> list[dict[str, str]]:
    return node["spec"].get("taints") or []


def _remedy(refusal: urllib3.HTTPResponse) -> str:
    if b"aks-node-validating-webhook" in refusal.read(MAX_NODE_BYTES):
        return ": AKS protects a node pool's taints, so set this one with --node-init-taints instead"
    return ": allow the ServiceAccount to get, list, watch and patch Nodes" if refusal.status == 403 else ""
