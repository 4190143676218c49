"""What the API server of Kubernetes is asked: seeds, and the zone of this node.

`--discovery kubernetes` takes seeds from the EndpointSlices of a Service. They are watched
from a thread of its own, so the API server may be away, slow or behind a policy that drops
its packets, and nothing here waits for it: what it said last is what is known. What it says
is read with distrust: it may be a proxy's error page, another version's idea of a slice, or
a list without end. Whatever makes no sense is passed over or ends the conversation, and the
addresses known so far stay.

`--zone-from-node` reads the node's zone once at the start, from its label. Kubernetes gives
a pod its node's zone from 1.35 on; before that only the Node object says it.

This module is imported only where it is chosen; the client alone takes more memory than
the rest of a node.
"""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import structlog
import trio
import urllib3
from kubernetes.client import ApiClient, ApiException, Configuration, CoreV1Api, DiscoveryV1Api
from kubernetes.config import ConfigException, load_incluster_config

from spegel_gossip.errors import ConfigError
from spegel_gossip.membership.discovery.seeds import DiscoveryError
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.swim.address import Address

log = structlog.get_logger(__name__)

ZONE_TIMEOUT: Final = 2.0
"""Seconds to connect, and again to be answered: a zone is a preference, and nobody waits long for it."""

MAX_NODE_BYTES: Final = 4 * 1024 * 1024
_LABEL: Final = "topology.kubernetes.io/zone"

MAX_SLICES: Final = 256
"""Slices of one Service, 100 endpoints each by default: five times the largest cluster there is."""

MAX_ADDRESSES: Final = 10_000
CONNECT_TIMEOUT: Final = 5.0
LIST_TIMEOUT: Final = 15.0

WATCH_LENGTH: Final = 240.0
"""Seconds after which the API server is asked to end a watch; a list follows."""

WATCH_SLACK: Final = 10.0
"""Seconds over its length after which a watch that says nothing is given up: its packets are dropped."""

FIRST_BACK_OFF: Final = 1.0
LONGEST_BACK_OFF: Final = 60.0

FIRST_ANSWER_PATIENCE: Final = 1.5
"""Seconds for which the first question waits for the first answer."""

MAX_LIST_BYTES: Final = 16 * 1024 * 1024

MAX_LINE_BYTES: Final = 2 * 1024 * 1024
"""An object in etcd is at most 1.5 MiB."""

_FAILURES: Final = (urllib3.exceptions.HTTPError, ApiException, ConfigException, DiscoveryError, OSError)
_CHUNK: Final = 64 * 1024
_NAMESPACE_FILE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def configure_in_cluster(configuration: Configuration) -> None:
    """Take the pod's own account.

    Raises:
        ConfigException: there is none, as outside of a pod.
    """
    load_incluster_config(configuration)  # type: ignore[no-untyped-call]  # ships no types
    use_environments_proxy(configuration)


def use_environments_proxy(configuration: Configuration) -> None:
    """Go through a proxy where Go's clients would: the Python client knows no ranges in NO_PROXY."""
    configuration.proxy = Proxies().proxy_of(configuration.host)
    configuration.no_proxy = ""


class KubernetesSeeds:
    """The endpoints of one Service, each a member on the peer port."""

    def __init__(
        self,
        service: str,
        *,
        port: int,
        rng: random.Random,
        configure: Callable[[Configuration], None] = configure_in_cluster,
        first_back_off: float = FIRST_BACK_OFF,
        watch_length: float = WATCH_LENGTH,
        watch_slack: float = WATCH_SLACK,
    ) -> None:
        """Take what to watch; nothing is asked before the first `find`.

        Args:
            service: `NAME`, or `NAMESPACE/NAME`; without a namespace, the pod's own
            port: every member's
            rng: spreads the questions of many nodes
            configure: says where the API server is and who we are; by default, as a pod is told
            first_back_off: seconds after the first failure, doubled with each further one
            watch_length: seconds of one watch
            watch_slack: seconds after which one that did not end is given up
        """
        self._service = service
        self._rng = rng
        self._configure = configure
        self._first_back_off = first_back_off
        self._watch_length = watch_length
        self._watch_slack = watch_slack
        self._slices = EndpointSlices(port=port)
        self._known: tuple[Address, ...] | None = None
        self._problem = "no answer from the API server yet"
        self._asked = threading.Event()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def name(self) -> str:
        """The flag and its value."""
        return f"--kubernetes-service {self._service}"

    async def find(self) -> Sequence[Address]:
        """Return what the API server said last, however long ago; the first call begins to watch.

        Raises:
            DiscoveryError: it has not said anything yet.
        """
        if self._thread is None:
            # A daemon: a read that hangs must not keep the process from ending.
            self._thread = threading.Thread(target=self._run, name="endpoint-slices", daemon=True)
            self._thread.start()
        if not self._asked.is_set():
            await trio.to_thread.run_sync(self._asked.wait, FIRST_ANSWER_PATIENCE, abandon_on_cancel=True)
        if self._known is None:
            raise DiscoveryError(self._problem)
        return self._known

    def close(self) -> None:
        """Let the thread end after what it is waiting for."""
        self._closing.set()

    def _run(self) -> None:
        back_off = self._first_back_off
        was_failing = False
        while not self._closing.is_set():
            before = self._known
            try:
                self._follow()
                back_off, was_failing = self._first_back_off, False
            except _FAILURES as exc:
                self._problem = f"the API server cannot be asked: {_words(exc)}"
                if self._known is not before:
                    # It did answer; that a watch breaks is what watches do.
                    back_off, was_failing = self._first_back_off, False
                elif not was_failing and self._known is not None:
                    was_failing = True
                    log.warning(
                        "EndpointSlices are not watched now, going on with those known",
                        service=self._service,
                        problem=self._problem,
                    )
            self._asked.set()
            self._closing.wait(back_off * self._rng.uniform(0.5, 1.5))
            back_off = min(2 * back_off, LONGEST_BACK_OFF)

    def _follow(self) -> None:
        """List once, then apply changes until the watch ends."""
        configuration = Configuration()
        # Ours are the tries; urllib3's own three would hide a black hole for as many timeouts.
        configuration.retries = False
        self._configure(configuration)
        with ApiClient(configuration) as client:
            api = DiscoveryV1Api(client)
            version = self._list(api)
            self._asked.set()
            for line in self._changes(api, version):
                self._slices.read_change_untrusted(line)
                self._known = self._slices.addresses
                if self._closing.is_set():
                    return

    def _list(self, api: DiscoveryV1Api) -> str:
        response = self._ask(api, LIST_TIMEOUT)
        try:
            body = response.read(MAX_LIST_BYTES + 1, decode_content=True)
        finally:
            response.close()
        if len(body) > MAX_LIST_BYTES:
            raise DiscoveryError(f"its list of EndpointSlices is longer than {MAX_LIST_BYTES} bytes")
        version = self._slices.read_list_untrusted(body)
        self._known = self._slices.addresses
        return version

    def _changes(self, api: DiscoveryV1Api, version: str) -> Iterator[bytes]:
        response = self._ask(
            api,
            self._watch_length + self._watch_slack,
            watch=True,
            allow_watch_bookmarks=True,
            resource_version=version,
            timeout_seconds=max(1, round(self._watch_length)),
        )
        rest = b""
        try:
            for chunk in response.stream(_CHUNK, decode_content=True):
                *lines, rest = (rest + chunk).split(b"\n")
                yield from (line for line in lines if line.strip())
                if len(rest) > MAX_LINE_BYTES:
                    raise DiscoveryError(f"a change is longer than {MAX_LINE_BYTES} bytes")
        finally:
            response.close()

    def _ask(self, api: DiscoveryV1Api, read_timeout: float, **further: Any) -> urllib3.HTTPResponse:  # noqa: ANN401
        namespace, _, name = self._service.rpartition("/")
        ask: Any = api.list_namespaced_endpoint_slice  # not preloading, it returns what urllib3 does
        response: urllib3.HTTPResponse = ask(
            namespace or _own_namespace(),
            label_selector=f"kubernetes.io/service-name={name}",
            _preload_content=False,
            _request_timeout=(CONNECT_TIMEOUT, read_timeout),
            **further,
        )
        return response


def _own_namespace() -> str:
    try:
        return _NAMESPACE_FILE.read_text().strip()
    except OSError as exc:
        raise DiscoveryError(
            f"{_NAMESPACE_FILE} cannot be read: mount the ServiceAccount's token, or name the namespace"
        ) from exc


def _words(error: Exception) -> str:
    if isinstance(error, ApiException):
        remedy = ": its Role must allow get, list and watch of EndpointSlices" if error.status == 403 else ""
        return f"it answered {error.status} {error.reason}{remedy}"
    return str(error) or type(error).__name__


class EndpointSlices:
    """The addresses of one Service, kept up to date by lists and changes."""

    def __init__(self, *, port: int) -> None:
        """Take the port on which every endpoint is a member."""
        self._port = port
        self._slices: dict[str, tuple[Address, ...]] = {}

    @property
    def addresses(self) -> tuple[Address, ...]:
        """All of them, without repetition."""
        found = dict.fromkeys(address for each in self._slices.values() for address in each)
        return tuple(found)[:MAX_ADDRESSES]

    def read_list_untrusted(self, body: bytes) -> str:
        """Replace everything by a list; return the version of it from which changes can be asked for.

        Raises:
            DiscoveryError: it is no list of slices; nothing has changed.
        """
        document = _object(body)
        items, metadata = document.get("items"), document.get("metadata")
        if document.get("kind") != "EndpointSliceList" or not isinstance(items, list | None):
            raise DiscoveryError("the API server's answer is no list of EndpointSlices")
        slices = {}
        for item in (items or [])[:MAX_SLICES]:
            if (name := _name_of(item)) is not None:
                slices[name] = self._addresses_of(item)
        self._slices = slices
        return _text(metadata, "resourceVersion")

    def read_change_untrusted(self, line: bytes) -> None:
        """Apply one line of a watch.

        Raises:
            DiscoveryError: the watch is over, or was never one: list again.
        """
        document = _object(line)
        item: Any = document.get("object")
        name = _name_of(item)
        match document.get("type"):
            case "ADDED" | "MODIFIED":
                if name is not None and (name in self._slices or len(self._slices) < MAX_SLICES):
                    self._slices[name] = self._addresses_of(item)
            case "DELETED":
                self._slices.pop(name or "", None)
            case "BOOKMARK":
                pass
            case _:
                raise DiscoveryError("the API server ended the watch")

    def _addresses_of(self, item: dict[str, Any]) -> tuple[Address, ...]:
        found: list[Address] = []
        endpoints = item.get("endpoints")
        # Ready or not: a node must find the others before it is ready, and they it.
        for endpoint in endpoints if isinstance(endpoints, list) else ():
            texts = endpoint.get("addresses") if isinstance(endpoint, dict) else None
            for text in texts if isinstance(texts, list) else ():
                address = self._address(text)
                if address is not None:
                    found.append(address)
        return tuple(found[:MAX_ADDRESSES])

    def _address(self, text: object) -> Address | None:
        try:
            return Address.make(str(text), self._port)
        except ConfigError:
            # A slice of the address type FQDN, or nonsense.
            return None


def _object(body: bytes) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except (ValueError, RecursionError) as exc:
        raise DiscoveryError("the API server's answer is not JSON") from exc
    if not isinstance(document, dict):
        raise DiscoveryError("the API server's answer is no JSON object")
    return document


def _name_of(item: object) -> str | None:
    if not isinstance(item, dict):
        return None
    return _text(item.get("metadata"), "name") or None


def _text(holder: object, key: str) -> str:
    value = holder.get(key) if isinstance(holder, dict) else None
    return value if isinstance(value, str) else ""


async def read_node_zone(
    node: str, *, configure: Callable[[Configuration], None] = configure_in_cluster
) -> str:
    """Return the zone that a node's label names, "" if it has none.

    Raises:
        DiscoveryError: the API server did not say, in time.
    """
    return await trio.to_thread.run_sync(_read_zone, node, configure, abandon_on_cancel=True)


def _read_zone(node: str, configure: Callable[[Configuration], None]) -> str:
    configuration = Configuration()
    configuration.retries = False
    try:
        configure(configuration)
        with ApiClient(configuration) as client:
            ask: Any = CoreV1Api(client).read_node  # not preloading, it returns what urllib3 does
            response = ask(node, _preload_content=False, _request_timeout=(ZONE_TIMEOUT, ZONE_TIMEOUT))
            document = json.loads(response.read(MAX_NODE_BYTES))
        zone = document["metadata"].get("labels", {}).get(_LABEL, "")
    except (urllib3.exceptions.HTTPError, ApiException, ConfigException, OSError) as exc:
        raise DiscoveryError(f"the zone of {node} cannot be read: {str(exc) or type(exc).__name__}") from exc
    except (ValueError, RecursionError, KeyError, TypeError, AttributeError) as exc:
        raise DiscoveryError(f"the zone of {node} cannot be read: the answer is no Node") from exc
    return zone if isinstance(zone, str) else ""
