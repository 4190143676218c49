"""Checks the hostPort of a mirror in the pod network: containerd reaches it, and no other client does."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from ipaddress import ip_address

import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.endpoint.host_port import HostPortGuard
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, format_names


def host_port_remedy(config: NodeConfig) -> str:
    mirror = config.mirror
    if _lacks_ipv4_listener(config):
        # This is not the default, because peers connect over IPv6 and so cannot reveal masquerading in IPv4.
        return (
            f"set the chart's hostNetwork to true, because the hostPort {mirror} cannot reach an IPv6 "
            f"address; or, if pods also have IPv4, add --registry-listen=[::]:{config.registry_listen.port} "
            "(in the chart, to spegelGossip.extraArgs)"
        )
    return (
        f"set the chart's hostNetwork to true, or have the network plugin serve the hostPort {mirror}, "
        "as portmap and Cilium's kube-proxy replacement do"
    )


def _lacks_ipv4_listener(config: NodeConfig) -> bool:
    """Return whether containerd connects over IPv4, while the mirror accepts only IPv6."""
    listener = ip_address(config.registry_listen.host)
    return (
        ip_address(config.mirror.host).version == 4 and listener.version == 6 and not listener.is_unspecified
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
            cause = f"nothing serves its hostPort {mirror}"
            if _lacks_ipv4_listener(self._config):
                cause = (
                    f"its hostPort {mirror} is IPv4, and the mirror listens only on its pod's IPv6 address"
                )
            failure = Check.HOSTS_READ.fail(
                f"containerd cannot connect to the mirror, because {cause}", host_port_remedy(self._config)
            )
            yield replace(failure, hides=(Check.HOSTS_READ,))
        if self._masqueraded is not None:
            yield Check.SETTINGS.fail(
                f"clients of {self._masqueraded} can read images without a login, because the network "
                "forwards that address to the mirror and makes them look like this node",
                "set the chart's hostNetwork to true, or stop forwarding that address",
                cause="the mirror's port is open on the node's address",
            )
        if peers := self._guard.masqueraded_peers():
            yield Check.SETTINGS.fail(
                "other machines that reach the mirror's pod can read images without a login, because this "
                f"node masquerades them: requests from {format_names(peers)} arrive from its own address",
                "set the chart's hostNetwork to true, or stop masquerading the traffic that the node "
                "forwards to its pods and restart the mirror",
                cause="the node masquerades traffic to its pods",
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
