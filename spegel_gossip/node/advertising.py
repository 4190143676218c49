"""Chooses the IP addresses and the zone that this node advertises to the cluster.

By default, the node advertises the source addresses of its routes to the seeds. The choice is repeated after
every seed lookup, because DNS or the network may not be ready at startup.
"""

import dataclasses
import ipaddress
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import structlog

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import parse_zone
from spegel_gossip.errors import ConfigError
from spegel_gossip.membership.discovery.seeds import DiscoveryError, Seeds
from spegel_gossip.membership.gossip.joining import SeedFailure
from spegel_gossip.net.proxies import is_loopback
from spegel_gossip.net.routes import parse_routes, read_route_tables
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding
from spegel_gossip.util.paths import exists

# Lazy, because the Kubernetes client adds over a third to a new mirror's memory.
lazy from spegel_gossip.membership.discovery.kubernetes import read_node_zone

log = structlog.get_logger(__name__)

INITIAL_SEED_TIMEOUT = 1.0
"""Seconds to wait for seed resolution at startup, so that slow DNS does not delay the node."""

_ANYWHERE = ("192.0.2.1", "2001:db8::1")
"""Reserved addresses (RFC 5737, RFC 3849), used to find the source address of the default route."""

_ANY_PORT = 9

MAX_ROUTES = 64
"""Maximum number of seeds whose route is checked. A DNS name may resolve to thousands."""

_INTERFACES = Path("/sys/class/net")


def source_address(destination: str) -> str | None:
    """Return the local IP address used to reach `destination`, or None if there is no route.

    Connecting a UDP socket sends nothing, but makes the kernel choose the source address.
    """
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, _ANY_PORT))
            host: str = probe.getsockname()[0]
    except OSError:
        return None
    return host


class AddressSelector:
    """Looks up the seed nodes, and derives this node's advertised addresses from the routes to them."""

    def __init__(
        self,
        config: NodeConfig,
        port: int,
        seeds: Seeds,
        *,
        members: Callable[[], Sequence[Address]],
        on_change: Callable[[tuple[Address, ...]], None],
        source_towards: Callable[[str], str | None] = source_address,
    ) -> None:
        """`on_change` is called whenever this node's addresses change after `start`.

        `members` returns the other members' addresses. A cluster's first node has no seeds, and uses these.
        `start` does not call it.
        """
        self._members = members
        self._configured = config.advertise_address
        self._bound_host = config.peer_listen.host
        self._port = port
        self._seeds = seeds
        self._on_change = on_change
        self._source_towards = source_towards
        self._addresses: tuple[Address, ...] = ()
        self._problem = ""

    async def start(self) -> tuple[Address, ...]:
        """Return the addresses to advertise at startup, taking at most `INITIAL_SEED_TIMEOUT` seconds."""
        configured = self._configured
        if configured is not None and not is_loopback(configured):
            self._addresses = (Address.make(configured, self._port),)
        else:
            self._addresses = self._choose(await self._seeds(within=INITIAL_SEED_TIMEOUT))
        return self._addresses

    def seed_failures(self) -> list[SeedFailure]:
        return [
            SeedFailure(source, problem, _remedy(source)) for source, problem in self._seeds.failures.items()
        ]

    def findings(self) -> Iterator[Finding]:
        for source, problem in self._seeds.failures.items():
            check = Check.API_SERVER if _is_kubernetes_source(source) else Check.SEEDS
            yield check.warn(
                f"{source} returned no seeds ({problem}); continuing with the known members",
                _remedy(source),
            )

    async def find_seeds(self) -> Sequence[Address]:
        """Look up the seeds, and choose this node's addresses again from the routes to them."""
        seeds = await self._seeds()
        try:
            addresses = self._choose(seeds or self._members())
        except ConfigError as exc:
            # This is fatal only at startup. Now transfers may be running, and the network may recover.
            if not self._problem:
                self._problem = str(exc)
                log.warning("other nodes may be unable to reach this node", problem=self._problem)
            return seeds
        self._problem = ""
        # During a brief network outage only loopback remains. Do not advertise that.
        if addresses != self._addresses and not all(is_loopback(address.host) for address in addresses):
            log.info("advertised addresses changed", addresses=[str(address) for address in addresses])
            self._addresses = addresses
            self._on_change(addresses)
        return seeds

    def _choose(self, seeds: Sequence[Address]) -> tuple[Address, ...]:
        if self._configured is not None:
            check_reachable(
                self._configured, seeds, why=f"--advertise-address: {self._configured} is on loopback"
            )
            return (Address.make(self._configured, self._port),)
        return own_addresses(
            bound_host=self._bound_host,
            port=self._port,
            seeds=seeds,
            previous=self._addresses,
            source_towards=self._source_towards,
        )


def _is_kubernetes_source(source: str) -> bool:
    return source.startswith("--kubernetes-service")


def _remedy(source: str) -> str:
    if _is_kubernetes_source(source):
        return "allow this node to reach the API server, or use DNS discovery instead of --kubernetes-service"
    return f"correct {source}, or check this machine's DNS configuration"


def connected_networks(routes: str, routes_v6: str, interfaces: Path = _INTERFACES) -> list[str]:
    """Return an address in each directly connected network, those most likely to have peers first.

    `routes` and `routes_v6` are the contents of `/proc/net/route` and `/proc/net/ipv6_route`.
    """
    networks = [
        (route.interface, route.network)
        for route in parse_routes(routes, routes_v6)
        if route.gateway.is_unspecified
    ]
    found = [
        (_rank(interfaces / name), net)
        for name, net in networks
        # Skip default routes, and routes that cannot lead to a peer.
        if net.prefixlen and name != "lo" and not (net.is_link_local or net.is_multicast)
    ]
    return [str(next(iter(net.hosts()))) for _, net in sorted(found, key=lambda ranked: ranked[0])]


def _rank(interface: Path) -> int:
    """Return a sort key that puts physical interfaces first, and bridges (to local containers) last."""
    if exists(interface / "device"):
        return 0
    if exists(interface / "bridge"):
        return 2
    return 1


def own_addresses(
    *,
    bound_host: str,
    port: int,
    seeds: Sequence[Address],
    previous: Sequence[Address] = (),
    source_towards: Callable[[str], str | None] = source_address,
) -> tuple[Address, ...]:
    """Return the addresses at which other members can reach this node.

    If `bound_host` is a specific address, it is used. Otherwise the order of preference is:

    1. The source address of a route to a seed. Addresses in `previous`, which were advertised so far, come
       first, so that the order in which DNS lists the seeds does not matter.
    2. An address in `previous` that is still local.
    3. The source address of a default route, or else of a directly connected network.
    4. Loopback, so that a node without a network can run alone.

    Raises:
        ConfigError: only loopback is available, but the seeds are not on loopback.
    """
    if not ipaddress.ip_address(bound_host).is_unspecified:
        check_reachable(bound_host, seeds, why="--peer-listen: this node listens on loopback only")
        return (Address.make(bound_host, port),)

    def sources_towards(hosts: Iterable[str]) -> list[str]:
        # A socket bound to 0.0.0.0 does not listen on IPv6 addresses.
        served = [host for host in hosts if ":" in bound_host or ":" not in host]
        sources = dict.fromkeys(map(source_towards, served[:MAX_ROUTES]))
        return [host for host in sources if host and not ipaddress.ip_address(host).is_link_local]

    towards_seeds = sources_towards(seed.host for seed in seeds)
    # An address is local if the kernel picks it as the source for reaching it.
    still_local = [
        address.host
        for address in previous
        if not is_loopback(address.host) and source_towards(address.host) == address.host
    ]
    confirmed = [host for host in still_local if host in towards_seeds]
    usable = (
        [*confirmed, *towards_seeds, *still_local]
        or sources_towards(_ANYWHERE)
        or sources_towards(connected_networks(*read_route_tables()))
    )
    routable = [host for host in usable if not is_loopback(host)]
    if routable:
        # One of each family: members try them in order and remember which works.
        families = {":" in host: host for host in reversed(routable)}
        return tuple(Address.make(host, port) for host in sorted(families.values(), key=lambda h: ":" in h))
    host = usable[0] if usable else "127.0.0.1"
    check_reachable(
        host, seeds, why="--advertise-address: this node found only a loopback address to advertise"
    )
    return (Address.make(host, port),)


def check_reachable(host: str, seeds: Sequence[Address], *, why: str) -> None:
    """Raise `ConfigError`, beginning with `why`, if `host` is loopback but a seed is on another machine."""
    if is_loopback(host) and not all(is_loopback(seed.host) for seed in seeds):
        raise ConfigError(
            f"{why}, but the seeds are on other machines; set an address that the other nodes can reach"
        )


async def with_zone(config: NodeConfig) -> NodeConfig:
    """Return the configuration with the Kubernetes node's zone, if zone detection is enabled.

    If the API server does not respond, the node runs without a zone preference.
    """
    if config.zone or not config.zone_from_node:
        return config
    try:
        return dataclasses.replace(config, zone=parse_zone(await read_node_zone(config.node_name)))
    except (DiscoveryError, ConfigError) as exc:
        log.warning("cannot read the node's zone; continuing without one", problem=str(exc))
        return config
