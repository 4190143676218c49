"""Follows the labels of this Node for `--warm-on`. Controllers add some long after a node has joined."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NoReturn

import trio

from spegel_gossip.membership.discovery.seeds import DiscoveryError
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.findings import Check, Finding
from spegel_gossip.util.resources import run_in_thread
lazy from spegel_gossip.membership.discovery.kubernetes import read_node_labels

POLL_INTERVAL: Final = 60.0
FIRST_RETRY_DELAY: Final = 1.0


async def read_labels(node: str) -> Mapping[str, str]:
    def read() -> Mapping[str, str]:
        # The import happens here in the thread, because the Kubernetes client is slow to import.
        return read_node_labels(node)

    return await run_in_thread(read, abandon_on_cancel=True)


class NodeLabels:
    def __init__(self, node: str, on_change: Callable[[Mapping[str, str]], None]) -> None:
        self._node = node
        self._on_change = on_change
        self._labels: Mapping[str, str] | None = None
        self._problem = ""

    async def run(self) -> NoReturn:
        failures = 0
        while True:
            try:
                labels = await read_labels(self._node)
            except DiscoveryError as exc:
                self._problem = str(exc)
                await trio.sleep(backoff(failures, first=FIRST_RETRY_DELAY, longest=POLL_INTERVAL))
                failures += 1
                continue
            self._problem, failures = "", 0
            if labels != self._labels:
                self._labels = labels
                self._on_change(labels)
            await trio.sleep(POLL_INTERVAL)

    def findings(self) -> Iterator[Finding]:
        if self._problem:
            effect = "warms no new image" if self._labels is None else "uses the last known labels"
            yield Check.WARM.warn(
                f"{self._problem}; --warm-on {effect}",
                "check that the mirror reaches the API server, and that its ServiceAccount may get Nodes",
                cause="the mirror cannot read its Node's labels",
            )
