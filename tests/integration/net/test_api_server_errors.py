"""`doctor` groups the nodes' findings by their text, so the same fault must read alike everywhere."""

import socket
from contextlib import ExitStack

import pytest

from spegel_gossip.net import api_server
from spegel_gossip.net.api_server import ApiRequestError, RestClient


@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize(
    ("drops", "cause"), [(False, "Connection refused"), (True, "the connection timed out")]
)
def test_an_unreachable_api_server_is_described_by_the_cause_alone(monkeypatch, has_proxy, drops, cause):
    with socket.socket() as server, ExitStack() as stack:
        server.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{server.getsockname()[1]}"
        if drops:
            monkeypatch.setattr(api_server, "API_CONNECT_TIMEOUT", 0.1)
            server.listen(0)
            stack.enter_context(socket.create_connection(server.getsockname()))  # fills the backlog

        def configure(configuration):
            configuration.host = f"https://{address}"
            configuration.proxy = f"http://{address}" if has_proxy else None
            configuration.no_proxy = "other.test"

        with pytest.raises(ApiRequestError) as raised:
            RestClient(configure, kind="Node", rights="list Nodes").list_all("/api/v1/nodes", {}, print)

    assert str(raised.value).removesuffix(" at the proxy") == f"cannot reach the API server: {cause}"
