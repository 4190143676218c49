"""Checks the hostPort of a mirror in the pod network: containerd reaches it, and no other client does."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.endpoint.host_port import HostPortGuard
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding


def host_port_remedy(mirror: Address) -> str:
    return (
        f"set the chart's hostNetwork to true, or have the network plugin serve the hostPort {mirror}, "
        "as portmap and Cilium's kube-proxy replacement do"
    )


class HostPortCheck:
    def __init__(
        self, config: NodeConfig, guard: HostPortGuard, *, on_recovered: Callable[[float], None]
    ) -> None:
        """`on_recovered` gets the time from which containerd reaches a hostPort that was not served."""
        self._config = config
        self._guard = guard
        self._on_recovered = on_recovered
        self._failed_at = -math.inf
        self._masqueraded: Address | None = None

    async def refresh(self) -> None:
        with trio.move_on_after(RECHECK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._test_loopback)
                nursery.start_soon(self._test_node_address)

    def findings(self) -> Iterator[Finding]:
        mirror = self._config.mirror
        if self._is_unserved():
            failure = Check.HOSTS_READ.fail(
                f"containerd cannot connect to the mirror, because nothing serves its hostPort {mirror}",
                host_port_remedy(mirror),
            )
            yield replace(failure, hides=(Check.HOSTS_READ,))
        if self._masqueraded is not None:
            yield Check.SETTINGS.fail(
                f"clients of {self._masqueraded} can read images without a login, because the network "
                "forwards that address to the mirror and makes them look like this node",
                "set the chart's hostNetwork to true, or stop forwarding that address",
                cause="the mirror's port is open on the node's address",
            )

    def _is_unserved(self) -> bool:
        return self._failed_at > self._guard.reached_at

    async def _test_loopback(self) -> None:
        was_unserved = self._is_unserved()
        try:
            await self._guard.find_containerd()
        except PullFailedError as exc:
            if f"dial tcp {self._config.mirror}:" in exc.own_words:
                self._failed_at = trio.current_time()
        if was_unserved and not self._is_unserved():
            self._on_recovered(self._guard.reached_at)

    async def _test_node_address(self) -> None:
        if self._config.host_address is None:
            return
        address = Address.make(self._config.host_address, self._config.mirror.port)
        is_masqueraded = False
        try:
            is_masqueraded = await self._guard.is_masqueraded(address)
        finally:
            # A firewall that has closed the port shows only as a timeout.
            self._masqueraded = address if is_masqueraded else None
