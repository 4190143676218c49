"""Reads seed addresses and the Node's labels from the Kubernetes API.

`--discovery kubernetes` watches a Service's EndpointSlices in a background thread, so a slow or
unreachable API server blocks nothing. Responses are untrusted: malformed entries are skipped,
a malformed response restarts the watch, and the last known addresses stay in use.

`--zone-from-node` reads the Node's zone label once at startup. Pods carry that label only from
Kubernetes 1.35 on.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

import json
import random
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import structlog

from spegel_gossip.errors import ConfigError
from spegel_gossip.membership.discovery.seeds import DiscoveryError
from spegel_gossip.net.api_server import (
    MAX_LIST_BYTES,
    MAX_NODE_BYTES,
    WATCH_DURATION,
    WATCH_SLACK,
    ApiRequestError,
    Configure,
    RestClient,
    configure_in_cluster,
    watch_lines,
)
from spegel_gossip.swim.address import Address
from spegel_gossip.util.resources import run_in_thread

log = structlog.get_logger(__name__)

ZONE_TIMEOUT: Final = 2.0
"""Connect and read timeout in seconds for reading the node's zone.

It is short because the zone is optional.
"""

_LABEL: Final = "topology.kubernetes.io/zone"

MAX_SLICES: Final = 256
"""Maximum number of EndpointSlices tracked. At 100 endpoints each, this covers 25,600 nodes."""

MAX_ADDRESSES: Final = 10_000
LIST_TIMEOUT: Final = 15.0

INITIAL_BACKOFF: Final = 1.0
MAX_BACKOFF: Final = 60.0
"""The seconds before a retry start at `INITIAL_BACKOFF`, and double after each failure up to this limit."""

FIRST_LIST_TIMEOUT: Final = 1.5
"""Seconds for which a seed lookup waits for the API server's first list of EndpointSlices."""

_NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class KubernetesSeeds:
    """Finds addresses through which to join the cluster by watching a Kubernetes Service's endpoints."""

    def __init__(
        self,
        service: str,
        *,
        port: int,
        rng: random.Random,
        configure: Configure = configure_in_cluster,
    ) -> None:
        """Configure the watch, which starts at the first `find`.

        `service` is `NAMESPACE/NAME`, or `NAME` in the pod's own namespace. `port` is the peer port of every
        member. `configure` sets the API server's address and the credentials.
        """
        self.name = f"--kubernetes-service {service}"
        self.lists_all_nodes = True
        self._service = service
        self._rng = rng
        self._configure = configure
        self._slices = EndpointSlices(port=port)
        self._known: tuple[Address, ...] | None = None
        self._problem = "the Kubernetes API server has not responded yet"
        self._attempted = threading.Event()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    async def find(self) -> Sequence[Address]:
        """Return the last known endpoint addresses, even if stale. The first call starts the watch.

        Raises:
            DiscoveryError: the endpoints have never been listed successfully.
        """
        if self._thread is None:
            # A daemon thread, so that a hung read cannot block process exit.
            thread = threading.Thread(target=self._run, name="endpoint-slices", daemon=True)
            try:
                thread.start()
            except RuntimeError as exc:
                raise DiscoveryError(f"cannot watch the endpoints ({exc})") from exc
            self._thread = thread
        if not self._attempted.is_set():
            await run_in_thread(self._attempted.wait, FIRST_LIST_TIMEOUT, abandon_on_cancel=True)
        if self._known is None:
            raise DiscoveryError(self._problem)
        return self._known

    def close(self) -> None:
        """Stop the background thread at the next watch event, or when its current request ends."""
        self._closing.set()

    def _run(self) -> None:
        backoff = INITIAL_BACKOFF
        was_failing = False
        while not self._closing.is_set():
            before = self._known
            try:
                self._list_and_watch()
                backoff, was_failing = INITIAL_BACKOFF, False
            except (ApiRequestError, ConfigError, DiscoveryError) as exc:
                self._problem = f"cannot query the EndpointSlices: {exc}"
                if self._known is not before:
                    # The list request succeeded and only the watch broke, which is routine.
                    backoff, was_failing = INITIAL_BACKOFF, False
                elif not was_failing and self._known is not None:
                    was_failing = True
                    log.warning(
                        "EndpointSlice watch failed, using the last known addresses",
                        service=self._service,
                        problem=self._problem,
                    )
            self._attempted.set()
            self._closing.wait(backoff * self._rng.uniform(0.5, 1.5))
            backoff = min(2 * backoff, MAX_BACKOFF)

    def _list_and_watch(self) -> None:
        """List the EndpointSlices, then apply watch events until the watch ends."""
        api = RestClient(
            self._configure, kind="list of EndpointSlices", rights="list and watch EndpointSlices"
        )
        with api.request("GET", self._path(), read_timeout=LIST_TIMEOUT) as response:
            body = response.read(MAX_LIST_BYTES + 1)
        if len(body) > MAX_LIST_BYTES:
            raise DiscoveryError(f"the list of EndpointSlices is longer than {MAX_LIST_BYTES} bytes")
        version = self._slices.read_list_untrusted(body)
        self._known = self._slices.addresses
        self._attempted.set()
        path = self._path(
            watch="true",
            allowWatchBookmarks="true",
            resourceVersion=version,
            timeoutSeconds=max(1, round(WATCH_DURATION)),
        )
        with api.request("GET", path, read_timeout=WATCH_DURATION + WATCH_SLACK) as response:
            for line in watch_lines(response):
                self._slices.read_change_untrusted(line)
                self._known = self._slices.addresses
                if self._closing.is_set():
                    return

    def _path(self, **options: str | int) -> str:
        namespace, _, name = self._service.rpartition("/")
        namespace = quote(namespace or _own_namespace(), safe="")
        # The resource version is the server's text, and may hold surrogates.
        query = urlencode(
            {"labelSelector": f"kubernetes.io/service-name={name}", **options}, errors="replace"
        )
        return f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices?{query}"


def _own_namespace() -> str:
    try:
        return _NAMESPACE_FILE.read_text().strip()
    except OSError as exc:
        raise DiscoveryError(
            f"cannot read {_NAMESPACE_FILE}: mount the ServiceAccount's token, or pass --kubernetes-service "
            "as NAMESPACE/NAME"
        ) from exc


class EndpointSlices:
    """The endpoint addresses of one Service, updated from the API server's list and watch responses."""

    def __init__(self, *, port: int) -> None:
        self._port = port
        self._slices: dict[str, tuple[Address, ...]] = {}

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The addresses in all of the Service's EndpointSlices, without duplicates."""
        found = dict.fromkeys(address for addresses in self._slices.values() for address in addresses)
        return tuple(found)[:MAX_ADDRESSES]

    def read_list_untrusted(self, body: bytes) -> str:
        """Replace the stored EndpointSlices with those in `body`, and return the list's resource version.

        Raises:
            DiscoveryError: the body is not an EndpointSliceList; nothing has changed.
        """
        document = _object(body)
        items, metadata = document.get("items"), document.get("metadata")
        if document.get("kind") != "EndpointSliceList" or not isinstance(items, list | None):
            raise DiscoveryError("the API server's response is not an EndpointSliceList")
        self._slices = {
            name: self._addresses_of(item) for item in (items or [])[:MAX_SLICES] if (name := _name_of(item))
        }
        return _text(metadata, "resourceVersion")

    def read_change_untrusted(self, line: bytes) -> None:
        """Apply one watch event.

        Raises:
            DiscoveryError: the watch has ended or is malformed; list again.
        """
        document = _object(line)
        item: Any = document.get("object")
        name = _name_of(item)
        match document.get("type"):
            case "ADDED" | "MODIFIED":
                if name and (name in self._slices or len(self._slices) < MAX_SLICES):
                    self._slices[name] = self._addresses_of(item)
            case "DELETED":
                self._slices.pop(name, None)
            case "BOOKMARK":
                pass
            case _:
                raise DiscoveryError("the API server ended the EndpointSlice watch")

    def _addresses_of(self, item: dict[str, Any]) -> tuple[Address, ...]:
        found: list[Address] = []
        # Include unready endpoints: a node must find its peers before it is ready.
        for endpoint in _list_field(item, "endpoints"):
            for text in _list_field(endpoint, "addresses"):
                with suppress(ConfigError):  # a slice of the address type FQDN, or a malformed address
                    found.append(Address.make(str(text), self._port))
        return tuple(found[:MAX_ADDRESSES])


def _list_field(parent: object, key: str) -> list[object]:
    """Return a list in a JSON object, or an empty one if the document has another shape."""
    if isinstance(parent, dict) and isinstance(value := parent.get(key), list):
        return value
    return []


def _object(body: bytes) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except (ValueError, RecursionError) as exc:
        raise DiscoveryError("the API server's response is not JSON") from exc
    if not isinstance(document, dict):
        raise DiscoveryError("the API server's response is not a JSON object")
    return document


def _name_of(item: object) -> str:
    return _text(item.get("metadata"), "name") if isinstance(item, dict) else ""


def _text(mapping: object, key: str) -> str:
    value = mapping.get(key) if isinstance(mapping, dict) else None
    return value if isinstance(value, str) else ""


async def read_node_zone(node: str, *, configure: Configure = configure_in_cluster) -> str:
    """Return the Node's zone label, or "" if it has none.

    Raises:
        DiscoveryError: the request failed or timed out.
    """
    labels = await run_in_thread(read_node_labels, node, configure, abandon_on_cancel=True)
    return labels.get(_LABEL, "")


def read_node_labels(node: str, configure: Configure = configure_in_cluster) -> dict[str, str]:
    """This call blocks, and raises `DiscoveryError`."""
    path = f"/api/v1/nodes/{quote(node, safe='')}"
    try:
        api = RestClient(configure, kind="Node", rights="get nodes")
        with api.request("GET", path, read_timeout=ZONE_TIMEOUT) as response:
            labels = json.loads(response.read(MAX_NODE_BYTES))["metadata"].get("labels", {}).items()
    except (ApiRequestError, ConfigError) as exc:
        raise DiscoveryError(f"cannot read the labels of Node {node}: {exc}") from exc
    return {key: value for key, value in labels if isinstance(value, str)}
