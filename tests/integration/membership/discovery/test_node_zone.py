from collections.abc import Iterator

import pytest
import trio
from kubernetes.client import Configuration
from kubernetes.config.incluster_config import InClusterConfigLoader

from integration.membership.discovery import api_server as api
from spegel_gossip.membership.discovery.kubernetes import read_node_zone
from spegel_gossip.membership.discovery.seeds import DiscoveryError
from spegel_gossip.net.api_server import use_proxy_from_environment

LABELLED = {"kind": "Node", "metadata": {"labels": {"topology.kubernetes.io/zone": "eu-1a"}}}


@pytest.fixture
def server() -> Iterator[api.ApiServer]:
    with api.running(api.ApiServer()) as server:
        yield server


async def zone_of(server: api.ApiServer) -> str:
    def configure(configuration: Configuration) -> None:
        configuration.host = server.url

    with trio.fail_after(10):
        return await read_node_zone("node-a", configure=configure)


@pytest.mark.parametrize(
    ("document", "zone"),
    [(LABELLED, "eu-1a"), ({"metadata": {"labels": {}}}, ""), ({"metadata": {}}, "")],
)
async def test_the_zone_is_the_nodes_label(server: api.ApiServer, document: object, zone: str) -> None:
    server.lists = [api.body(document)]

    assert await zone_of(server) == zone
    assert server.asked[0][0] == "/api/v1/nodes/node-a"


@pytest.mark.parametrize(
    "answer",
    [
        api.hang,
        api.body({"kind": "Status"}, 403),
        api.body([]),
        api.body({"metadata": None}),
        api.raw(b"<html>"),
        api.raw(b"[" * 100_000),
    ],
)
async def test_any_bad_response_is_a_timely_discovery_error(
    server: api.ApiServer, answer: api.Answer
) -> None:
    server.lists = [answer]

    with pytest.raises(DiscoveryError, match="cannot read the labels of Node node-a"):
        await zone_of(server)


async def test_the_request_carries_the_service_accounts_token(server: api.ApiServer, tmp_path) -> None:
    def answer(handler) -> None:
        is_authorized = handler.headers.get("Authorization", "").lower() == "bearer secret"
        api.body(LABELLED, 200 if is_authorized else 401)(handler)

    def configure(configuration: Configuration) -> None:
        (file := tmp_path / "token").write_text("secret")
        environ = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "1"}
        InClusterConfigLoader(str(file), str(file), environ=environ).load_and_set(configuration)
        configuration.host, configuration.ssl_ca_cert = server.url, None
        configuration.refresh_api_key_hook = None  # It would restore the pod's own address and CA.

    server.lists = [answer]

    assert await read_node_zone("node-a", configure=configure) == "eu-1a"


async def test_a_cidr_range_in_no_proxy_applies_to_the_api_server(
    server: api.ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.lists = [api.body(LABELLED)]
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("NO_PROXY", "10.0.0.0/8,127.0.0.0/8")

    def configure(configuration: Configuration) -> None:
        configuration.host = server.url
        use_proxy_from_environment(configuration)

    with trio.fail_after(10):
        assert await read_node_zone("node-a", configure=configure) == "eu-1a"
