from collections.abc import Sequence
from pathlib import Path

import pytest

from lab.rights import IPV6_LOOPBACK
from spegel_gossip.errors import ConfigError
from spegel_gossip.node.advertising import connected_networks, own_addresses
from spegel_gossip.swim.address import Address

PORT = 21501


def test_a_specific_bind_address_is_advertised() -> None:
    assert own_addresses(bound_host="10.1.2.3", port=PORT, seeds=[]) == (Address("10.1.2.3", PORT),)


def test_the_route_to_a_seed_decides() -> None:
    seeds = [Address("127.0.0.9", PORT)]
    assert own_addresses(bound_host="::", port=PORT, seeds=seeds) == (Address("127.0.0.1", PORT),)


def test_only_loopback_while_the_seeds_are_elsewhere_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^--advertise-address: .*set an address"):
        own_addresses(
            bound_host="::",
            port=PORT,
            seeds=[Address("10.0.0.1", PORT)],
            source_towards=lambda _: "127.0.0.1",
        )


@pytest.mark.parametrize("host", ["127.0.0.1", IPV6_LOOPBACK])
def test_a_listener_on_loopback_is_refused_while_the_seeds_are_elsewhere(host: str) -> None:
    with pytest.raises(ConfigError, match=r"^--peer-listen: .*loopback.*set an address"):
        own_addresses(bound_host=host, port=PORT, seeds=[Address("10.0.0.1", PORT)])
    seeds = [Address("127.0.0.5", PORT), Address("::1", PORT)]
    assert own_addresses(bound_host=host, port=PORT, seeds=seeds) == (Address(host, PORT),)


def test_without_any_route_a_node_is_a_cluster_of_one() -> None:
    found = own_addresses(bound_host="::", port=PORT, seeds=[], source_towards=lambda _: None)
    assert found == (Address("127.0.0.1", PORT),)


def test_one_address_of_each_family_is_advertised_v4_first() -> None:
    sources = {"192.0.2.1": "10.0.0.5", "2001:db8::1": "fd00::5"}
    assert own_addresses(bound_host="::", port=PORT, seeds=[], source_towards=sources.get) == (
        Address("10.0.0.5", PORT),
        Address("fd00::5", PORT),
    )


def test_a_socket_of_v4_alone_advertises_no_v6_address_though_the_seed_has_one() -> None:
    sources = {"192.0.2.1": "10.0.0.5", "fd00::1": "fd00::5", "10.9.0.1": "10.9.0.5"}
    for seeds, expected in ((["fd00::1"], "10.0.0.5"), (["fd00::1", "10.9.0.1"], "10.9.0.5")):
        found = own_addresses(
            bound_host="0.0.0.0",  # noqa: S104 - the case under test
            port=PORT,
            seeds=[Address(seed, PORT) for seed in seeds],
            source_towards=sources.get,
        )
        assert found == (Address(expected, PORT),)


class Machine:
    """The routes of a machine with two IPv4 networks and one IPv6 network."""

    def __init__(self) -> None:
        self.own = ["10.0.0.5", "192.168.0.5", "fd00::5"]
        self.default = "192.168.0.5"

    def source_towards(self, destination: str) -> str | None:
        if destination in self.own:
            return destination
        if destination == "127.0.0.1":
            return destination
        for own in self.own:
            if destination.startswith(own[:-1]):
                return own
        return self.default if self.default in self.own and ":" not in destination else None

    def advertises(self, *seeds: str, previous: Sequence[Address] = ()) -> tuple[Address, ...]:
        return own_addresses(
            bound_host="::",
            port=PORT,
            seeds=[Address(seed, PORT) for seed in seeds],
            previous=previous,
            source_towards=self.source_towards,
        )


NEAR, FAR, SIX = Address("10.0.0.5", PORT), Address("192.168.0.5", PORT), Address("fd00::5", PORT)


def test_late_seeds_override_the_default_route() -> None:
    machine = Machine()
    previous = machine.advertises()
    assert previous == (FAR,)
    assert machine.advertises("10.0.0.1", previous=previous) == (NEAR,)


def test_reordered_or_missing_seeds_change_nothing() -> None:
    machine = Machine()
    previous = machine.advertises("10.0.0.1", "192.168.0.1", "fd00::1")
    assert previous == (NEAR, SIX)
    for seeds in (["192.168.0.1", "10.0.0.1"], ["10.0.0.1"], ["fd00::1"], ["127.0.0.1"], []):
        assert machine.advertises(*seeds, previous=previous) == previous


def test_an_address_that_is_no_longer_ours_is_replaced() -> None:
    machine = Machine()
    previous = machine.advertises("10.0.0.1")
    machine.own[0] = "10.0.0.7"
    assert machine.advertises("10.0.0.1", previous=previous) == (Address("10.0.0.7", PORT),)
    machine.own[0] = "172.16.0.7"
    assert machine.advertises(previous=previous) == (FAR,)


def test_a_machine_that_gets_its_network_later_advertises_it() -> None:
    previous = own_addresses(bound_host="::", port=PORT, seeds=[], source_towards=lambda _: None)
    assert previous == (Address("127.0.0.1", PORT),)
    assert Machine().advertises(previous=previous) == (FAR,)
    assert Machine().advertises("10.0.0.1", previous=previous) == (NEAR,)


ROUTES = """\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
eth0\t00000000\t0101000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
eth0\t0000A8C0\t0100000A\t0003\t0\t0\t0\t0000FFFF\t0\t0\t0
"""
ROUTES_V6 = """\
fd000000000000000000000000000000 40 00000000000000000000000000000000 00 00000000000000000000000000000000 00000100 00000001 00000000 00000001 eth0
00000000000000000000000000000000 00 00000000000000000000000000000000 00 fd000000000000000000000000000001 00000400 00000003 00000000 00000003 eth0
00000000000000000000000000000001 80 00000000000000000000000000000000 00 00000000000000000000000000000000 00000000 00000004 00000000 80200001 lo
"""  # noqa: E501 - as the kernel writes it


def test_connected_networks_are_used_without_a_default_route(tmp_path: Path) -> None:
    (tmp_path / "eth0" / "device").mkdir(parents=True)
    (tmp_path / "docker0" / "bridge").mkdir(parents=True)

    assert connected_networks(ROUTES, ROUTES_V6, tmp_path) == ["10.0.0.1", "fd00::1", "172.17.0.1"]
    assert connected_networks("", "", tmp_path) == []
