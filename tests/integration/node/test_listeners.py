from contextlib import ExitStack

import pytest

from lab.ports import free_port
from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.node.listeners import listen, listen_for_status
from spegel_gossip.swim.address import Address


async def test_a_taken_port_is_refused_with_the_flag_and_a_remedy() -> None:
    first = listen("--registry-listen", Address("127.0.0.1", 0))
    host, port = first.getsockname()[:2]
    with pytest.raises(ConfigError, match=rf"^--status-listen: cannot listen on .*:{port} .*another port"):
        listen("--status-listen", Address(host, port))
    first.close()


async def test_an_address_of_another_machine_is_refused() -> None:
    with pytest.raises(ConfigError, match="use an address of this node"):
        listen("--registry-listen", Address("198.51.100.1", 21500))


def status_hosts(host, port, *, loopback=True):
    config = NodeConfig(plaintext=True, status_listen=Address(host, port), status_loopback=loopback)
    with ExitStack() as stack:
        return [stack.enter_context(one).getsockname()[0] for one in listen_for_status(config)]


def test_the_status_port_is_added_on_loopback_only_on_request():
    assert status_hosts("127.0.0.2", free_port()) == ["127.0.0.2", "127.0.0.1"]
    assert status_hosts("127.0.0.2", free_port(), loopback=False) == ["127.0.0.2"]
    assert status_hosts("127.0.0.1", free_port()) == ["127.0.0.1"]


def test_a_taken_loopback_port_does_not_stop_the_node():
    with listen("--other", Address("127.0.0.1", 0)) as other:
        assert status_hosts("127.0.0.2", other.getsockname()[1]) == ["127.0.0.2"]
