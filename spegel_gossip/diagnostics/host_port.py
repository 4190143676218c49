"""Checks the hostPort of a mirror in the pod network: containerd reaches it, and no other client does."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

import trio

from spegel_gossip.admission.callers import is_node
from spegel_gossip.config import NodeConfig
from spegel_gossip.endpoint.guard import CallerGuard
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.swim.address import Address
from spegel_gossip.util.bounded import BoundedTable
from spegel_gossip.util.findings import RECHECK_TIMEOUT, Check, Finding, format_names

PEER_SOURCE_TTL: Final = 600.0
"""Seconds for which the source address of a peer's latest request counts as evidence of masquerading."""

MAX_PEER_SOURCES: Final = 64
"""Peers whose source address is remembered. At the limit, the peer with the oldest request is forgotten."""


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
        self, config: NodeConfig, guard: CallerGuard, *, on_recovered: Callable[[float], None]
    ) -> None:
        """`on_recovered` gets the time from which containerd reaches a hostPort that was not served."""
        self._config = config
        self._guard = guard
        self._on_recovered = on_recovered
        self._failed_at = -math.inf
        self._masqueraded: Address | None = None
        self._peer_sources: BoundedTable[str, tuple[str, float]] = BoundedTable(MAX_PEER_SOURCES)

    def record_peer(self, name: str, source: Address) -> None:
        """Record the source address of an authenticated request from a mirror."""
        # A mirror can reach itself through a Service, and a node always masquerades such hairpin traffic.
        if name != self._config.node_name:
            self._peer_sources[name] = source.host, trio.current_time()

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
        if peers := self._masqueraded_peers():
            yield Check.SETTINGS.fail(
                "other machines that reach the mirror's pod can read images without a login, because this "
                f"node masquerades them: requests from {format_names(peers)} arrive from its own address",
                "set the chart's hostNetwork to true, or stop masquerading the traffic that the node "
                "forwards to its pods and restart the mirror",
                cause="the node masquerades traffic to its pods",
            )

    def _masqueraded_peers(self) -> list[str]:
        """Return the peers whose latest request arrived from one of this node's addresses."""
        return sorted(
            name
            for name, (host, seen_at) in self._peer_sources.items()
            if trio.current_time() - seen_at < PEER_SOURCE_TTL and is_node(ip_address(host), self._guard.node)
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
