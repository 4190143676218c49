import resource
import socket

import pytest

from spegel_gossip.cli.demo.cluster import DemoError, find_addresses


def test_every_node_has_its_own_address_and_the_default_ports() -> None:
    nodes = find_addresses(4)

    assert len({node.peers.host for node in nodes}) == 4
    assert {node.registry.port for node in nodes} == {21500}
    assert all(node.registry.host.startswith("127.29.") for node in nodes)


def test_a_subnet_in_use_is_skipped() -> None:
    taken = find_addresses(2)[1].peers
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((taken.host, taken.port))

        assert taken.host not in {node.peers.host for node in find_addresses(2)}


def test_a_bind_error_is_reported() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        with pytest.raises(DemoError, match="Too many open files"):
            find_addresses(4)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
