"""Reads the kernel's routing tables for this network namespace."""

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import NamedTuple

type IpAddress = IPv4Address | IPv6Address
type IpNetwork = IPv4Network | IPv6Network


class KernelRoute(NamedTuple):
    interface: str
    network: IpNetwork
    gateway: IpAddress
    """The unspecified address if the network is directly connected."""


def read_route_tables() -> tuple[str, str]:
    """Return the text of the IPv4 table and of the IPv6 table."""
    return _read("/proc/net/route"), _read("/proc/net/ipv6_route")


def parse_routes(routes: str, routes_v6: str) -> Iterator[KernelRoute]:
    for line in routes.splitlines()[1:]:
        interface, destination, gateway, _, _, _, _, mask, *_ = line.split()
        network = IPv4Network((_ipv4(destination), int(mask, 16).bit_count()))
        yield KernelRoute(interface, network, _ipv4(gateway))
    for line in routes_v6.splitlines():
        destination, bits, _, _, gateway, *_, interface = line.split()
        network_v6 = IPv6Network((int(destination, 16), int(bits, 16)))
        yield KernelRoute(interface, network_v6, IPv6Address(int(gateway, 16)))


def default_gateways() -> list[IpAddress]:
    return [
        route.gateway
        for route in parse_routes(*read_route_tables())
        if route.network.prefixlen == 0 and not route.gateway.is_unspecified
    ]


def _ipv4(text: str) -> IPv4Address:
    return IPv4Address(int(text, 16).to_bytes(4, "little"))


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""  # the kernel lacks this address family
