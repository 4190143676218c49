"""Where the others find this node: its addresses, and its zone.

The addresses are given, or found by the routes to the seeds. They are looked at again with
every look for seeds, because the first may come too early: a name server is slow while a
cluster starts, and a machine may start before its network.

The kernel's routing table knows: connecting a datagram socket sends nothing but
picks the source address that packets to that destination would carry. A site without
a default route has routes to its own networks.
"""

from __future__ import annotations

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
from spegel_gossip.swim.address import Address
from spegel_gossip.util.findings import Check, Finding

log = structlog.get_logger(__name__)

FIRST_LOOK = 1.0
"""Seconds that the seeds have before this node starts with those that were found; names that do not
resolve yet must not hold it up."""

_ANYWHERE = ("192.0.2.1", "2001:db8::1")
"""Documentation addresses (RFC 5737, RFC 3849): they follow the default route."""

_ANY_PORT = 9

MAX_ROUTES = 64
"""Seeds to which the routes are asked: a DNS name may have thousands, and all are looked at every minute."""

_INTERFACES = Path("/sys/class/net")


def source_address(destination: str) -> str | None:
    """Return the address that packets to `destination` would carry, or None without a route."""
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, _ANY_PORT))
            host: str = probe.getsockname()[0]
    except OSError:
        return None
    return host


class Advertising:
    """Looks for seeds, and sees with each look what this node should advertise."""

    def __init__(
        self,
        config: NodeConfig,
        port: int,
        seeds: Seeds,
        *,
        on_change: Callable[[tuple[Address, ...]], None],
        members: Callable[[], Sequence[Address]] = tuple,
        source_towards: Callable[[str], str | None] = source_address,
    ) -> None:
        """Advertise nothing before `start`; afterwards `on_change` is told of other addresses.

        The first node of a cluster has no seeds, but is joined by others: then `members` counts for them.
        """
        self._given = config.advertise_address
        self._bound_host = config.peer_listen.host
        self._port = port
        self._seeds = seeds
        self._on_change = on_change
        self._members = members
        self._source_towards = source_towards
        self._addresses: tuple[Address, ...] = ()
        self._problem = ""

    async def start(self) -> tuple[Address, ...]:
        """Return what to advertise at first; within `FIRST_LOOK`."""
        given = self._given
        if given is not None and not ipaddress.ip_address(given).is_loopback:
            self._addresses = (Address.make(given, self._port),)
        else:
            self._addresses = self._choose(await self._seeds(within=FIRST_LOOK))
        return self._addresses

    def seed_failures(self) -> list[SeedFailure]:
        """Return which settings for seeds gave none when last asked, and why."""
        return [
            SeedFailure(source, problem, _remedy(source)) for source, problem in self._seeds.failures.items()
        ]

    def findings(self) -> Iterator[Finding]:
        """Yield which settings for seeds gave none when last asked, for a node that was found by others."""
        for source, problem in self._seeds.failures.items():
            check = Check.API_SERVER if _asks_kubernetes(source) else Check.SEEDS
            yield check.warn(
                f"{source} gives no seed ({problem}); this node goes on with the members it knows",
                _remedy(source),
            )

    async def find_seeds(self) -> Sequence[Address]:
        """Return the seeds, and tell of addresses that changed."""
        seeds = await self._seeds()
        try:
            addresses = self._choose(seeds or self._members())
        except ConfigError as exc:
            # Refused at the start; now there may be transfers under way, and the network may come back.
            if not self._problem:
                self._problem = str(exc)
                log.warning("others may not reach this node", problem=self._problem)
            return seeds
        self._problem = ""
        # A machine whose network is down for a moment has loopback left: nothing to tell anybody.
        if addresses != self._addresses and not _is_loopback(addresses):
            log.info("other addresses are advertised", addresses=[str(one) for one in addresses])
            self._addresses = addresses
            self._on_change(addresses)
        return seeds

    def _choose(self, seeds: Sequence[Address]) -> tuple[Address, ...]:
        if self._given is not None:
            check_reachable(self._given, seeds, why=f"--advertise-address: {self._given} is on loopback")
            return (Address.make(self._given, self._port),)
        return own_addresses(
            bound_host=self._bound_host,
            port=self._port,
            seeds=seeds,
            held=self._addresses,
            source_towards=self._source_towards,
        )


def _asks_kubernetes(source: str) -> bool:
    return source.startswith("--kubernetes-service")


def _remedy(source: str) -> str:
    if _asks_kubernetes(source):
        return "let this node reach the API server, or find seeds by --seed-dns, which needs none"
    return f"correct {source}, or the DNS of this machine"


def _is_loopback(addresses: Sequence[Address]) -> bool:
    return all(ipaddress.ip_address(one.host).is_loopback for one in addresses)


def connected_networks(routes: str, routes_v6: str, interfaces: Path = _INTERFACES) -> list[str]:
    """Return an address in each network that this machine is part of, the likeliest to have others first.

    `routes` and `routes_v6` are what `/proc/net/route` and `/proc/net/ipv6_route` say.
    """
    networks: list[tuple[str, ipaddress.IPv4Network | ipaddress.IPv6Network]] = []
    for line in routes.splitlines()[1:]:
        interface, destination, gateway, _, _, _, _, mask, *_ = line.split()
        if not int(gateway, 16):
            address, bits = int(destination, 16).to_bytes(4, "little"), int(mask, 16).bit_count()
            networks.append((interface, ipaddress.IPv4Network((address, bits))))
    for line in routes_v6.splitlines():
        destination, bits_hex, _, _, gateway, *_, interface = line.split()
        if not int(gateway, 16):
            address = bytes.fromhex(destination)
            networks.append((interface, ipaddress.IPv6Network((address, int(bits_hex, 16)))))
    found = [
        (_rank(interfaces / name), net)
        for name, net in networks
        # The default routes lead everywhere, and the rest nowhere else.
        if net.prefixlen and name != "lo" and not (net.is_link_local or net.is_multicast)
    ]
    return [str(next(iter(net.hosts()))) for _, net in sorted(found, key=lambda one: one[0])]


def _rank(interface: Path) -> int:
    """Cards first, and bridges last: behind them are this machine's own containers."""
    return 0 if (interface / "device").exists() else 2 if (interface / "bridge").exists() else 1


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""  # a kernel without that family


def own_addresses(
    *,
    bound_host: str,
    port: int,
    seeds: Sequence[Address],
    held: Sequence[Address] = (),
    source_towards: Callable[[str], str | None] = source_address,
) -> tuple[Address, ...]:
    """Return the addresses under which the other members can reach this node.

    A socket bound to one address has that one. Otherwise the routes to the seeds
    decide, then what was advertised before and is ours still, then the default routes of
    both families, then the networks that this machine is part of, then loopback (a node that
    has no network yet is a cluster of one).

    `held` is what was advertised until now. Where several addresses lead to seeds, the one of these stays,
    and one of a family of which no seed was found stays as well: a name server that leaves out some
    seeds, or gives them in another order, changes nothing.

    Raises:
        ConfigError: only loopback is left, while the seeds are not on loopback.
    """
    if not ipaddress.ip_address(bound_host).is_unspecified:
        check_reachable(bound_host, seeds, why="--peer-listen: this node listens on loopback only")
        return (Address.make(bound_host, port),)

    def sources_towards(hosts: Iterable[str]) -> list[str]:
        # Nothing listens at a v6 address of a socket that is bound to 0.0.0.0, though that may lead there.
        served = [host for host in hosts if ":" in bound_host or ":" not in host]
        return _usable(map(source_towards, served[:MAX_ROUTES]))

    towards_seeds = sources_towards(seed.host for seed in seeds)
    # The kernel reaches an address of this machine from itself.
    still_ours = [one.host for one in held if _is_routable(one.host) and source_towards(one.host) == one.host]
    confirmed = [host for host in still_ours if host in towards_seeds]
    usable = (
        [*confirmed, *towards_seeds, *still_ours]
        or sources_towards(_ANYWHERE)
        or sources_towards(connected_networks(_read("/proc/net/route"), _read("/proc/net/ipv6_route")))
    )
    routable = [host for host in usable if _is_routable(host)]
    if routable:
        # One of each family: members try them in order and remember which works.
        families = {":" in host: host for host in reversed(routable)}
        return tuple(Address.make(host, port) for host in sorted(families.values(), key=lambda h: ":" in h))
    host = usable[0] if usable else "127.0.0.1"
    check_reachable(host, seeds, why="--advertise-address: only a loopback address was found")
    return (Address.make(host, port),)


def check_reachable(host: str, seeds: Sequence[Address], *, why: str) -> None:
    """Refuse a loopback address under which nobody else would reach this node.

    A cluster on one machine has seeds on loopback, and its members are there too.
    """
    if ipaddress.ip_address(host).is_loopback and any(
        not ipaddress.ip_address(seed.host).is_loopback for seed in seeds
    ):
        raise ConfigError(
            f"{why} while the seeds are elsewhere; "
            "give the address under which the other nodes reach this one"
        )


def _usable(hosts: Iterable[str | None]) -> list[str]:
    """Return what has a meaning on other machines or is loopback, each once, in order."""
    known = dict.fromkeys(host for host in hosts if host is not None)
    return [host for host in known if not ipaddress.ip_address(host).is_link_local]


def _is_routable(host: str) -> bool:
    return not ipaddress.ip_address(host).is_loopback


async def with_zone(config: NodeConfig) -> NodeConfig:
    """Return the configuration with the zone of this Kubernetes node, if it is to be asked for and has one.

    Without an answer the node runs without a zone: it then prefers nobody.
    """
    if config.zone or not config.zone_from_node:
        return config
    # The client takes more memory than everything else here: only for those who chose it.
    from spegel_gossip.membership.discovery.kubernetes import read_node_zone

    try:
        return dataclasses.replace(config, zone=parse_zone(await read_node_zone(config.node_name)))
    except (DiscoveryError, ConfigError) as exc:
        log.warning("going on without a zone", problem=str(exc))
        return config
