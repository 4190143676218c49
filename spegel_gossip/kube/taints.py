"""Watches Kubernetes Nodes for one taint, and removes it. Every call blocks.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import quote, urlencode

from urllib3 import PoolManager

from spegel_gossip.net.api_server import (
    JSON_PATCH,
    MAX_NODE_BYTES,
    WATCH_DURATION,
    WATCH_SLACK,
    ApiRequestError,
    Configure,
    RestClient,
    configure_in_cluster,
    server_time,
    watch_lines,
)

_NODES: Final = "/api/v1/nodes"

REMOVED_EVENT: Final = "StartupTaintRemoved"
"""The reason of the Node's event, from which `kubectl spegel-gossip why` learns that a pod waited."""

KEY_ANNOTATION: Final = "spegel-gossip/taint"
"""The annotation of that event that has the taint's key."""


@dataclass(frozen=True, slots=True)
class NodeChanged:
    name: str
    has_taint: bool
    """False if the Node was deleted."""

    age: float
    """Seconds since the Node was created, on the API server's clock."""


class StartupTaint:
    def __init__(
        self, key: str, *, configure: Configure = configure_in_cluster, token: Callable[[], str] | None = None
    ) -> None:
        """Load the pod's Kubernetes credentials. `token` returns a bearer token to use instead.

        Raises:
            ConfigError: no credentials were found.
        """
        self.key = key
        self._version = ""
        self._api = RestClient(configure, kind="Node", rights="get, list, watch and patch Nodes", token=token)

    def pool(self) -> PoolManager:
        """Return a pool for a series of removals, each of which would otherwise need three TLS handshakes."""
        return self._api.pool()

    def remove(self, node: str, *, pool: PoolManager | None = None) -> bool:
        """Remove the taint from a Node, with any value and effect, and return whether the Node had it.

        Raises:
            ApiRequestError: a request failed, or the taints changed concurrently.
        """
        path = f"{_NODES}/{quote(node, safe='')}"
        with self._api.request("GET", path, pool=pool) as response:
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
        with self._api.request("PATCH", path, body=patch, content_type=JSON_PATCH, pool=pool) as response:
            removed_at = server_time(response)
        self._report_removal(node, removed_at, pool)
        return True

    def _report_removal(self, node: str, removed_at: float, pool: PoolManager | None) -> None:
        timestamp = f"{datetime.fromtimestamp(removed_at, UTC):%Y-%m-%dT%H:%M:%SZ}"
        event = {
            "metadata": {"generateName": "spegel-gossip-", "annotations": {KEY_ANNOTATION: self.key}},
            # As in the kubelet's events, the UID is the name, by which `kubectl describe node` finds them.
            "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": node, "uid": node},
            "type": "Normal",
            "reason": REMOVED_EVENT,
            "message": f"Removed the taint {self.key}",
            "source": {"component": "spegel-gossip"},
            "firstTimestamp": timestamp,
            "lastTimestamp": timestamp,
        }
        path = "/api/v1/namespaces/default/events"
        # The taint is gone, so no failure to report that may count as a failed removal.
        with suppress(ApiRequestError), self._api.request("POST", path, body=event, pool=pool):
            pass

    def count_nodes(self) -> int:
        """Return the number of Nodes, at the cost of reading one.

        Raises:
            ApiRequestError: the request failed.
        """
        with self._api.request("GET", f"{_NODES}?limit=1") as response:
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
        path = f"{_NODES}?{urlencode(query)}"
        with self._api.request("GET", path, read_timeout=duration + WATCH_SLACK) as response:
            offset = server_time(response) - time.monotonic()
            yield from listed
            for event in map(json.loads, watch_lines(response)):
                if event["type"] == "ERROR":
                    raise ApiRequestError(f"the API server ended the watch: {event['object'].get('message')}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    yield self._change(event["object"], time.monotonic() + offset, event["type"])
        self._version = version

    def _list(self, selector: str) -> tuple[list[NodeChanged], str]:
        """Return the Nodes and their resource version. k3s may refuse a watch that has no version."""
        return self._api.list_all(_NODES, {"fieldSelector": selector}, self._change)

    def _change(self, node: dict[str, Any], now: float, event: str = "ADDED") -> NodeChanged:
        metadata = node["metadata"]
        taints = [] if event == "DELETED" else _taints(node)
        return NodeChanged(
            name=str(metadata["name"]),
            has_taint=any(taint["key"] == self.key for taint in taints),
            age=now - datetime.fromisoformat(metadata["creationTimestamp"]).timestamp(),
        )


def _taints(node: dict[str, Any]) -> list[dict[str, str]]:
    return node["spec"].get("taints") or []
