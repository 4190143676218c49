"""Every TLS client accepts the certificates that containerd and kubectl accept, on every Python."""

import ssl
from contextlib import aclosing, suppress

import httpx
import pytest
import trio

from integration.net.wire.certificates import Authority
from spegel_gossip.client.transport import ClientConfig, Clients
from spegel_gossip.client.trust import checked_tls_context
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.daemonset import has_daemonset
from spegel_gossip.membership.discovery.kubernetes import read_node_labels
from spegel_gossip.net.api_server import RestClient
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.dial import OWN_ROOT, RuntimeView
from spegel_gossip.probes.results import ProbeKind

BEHIND_PROXY = "https://server.test"


async def get(url, context):
    async with httpx.AsyncClient(verify=context, trust_env=False) as client:
        await client.get(url)


async def pull(url, ca):
    await get(url, checked_tls_context(ca_files=[ca]))


async def pull_by_proxy(url, ca):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("https_proxy", url)
        patch.setenv("SSL_CERT_FILE", str(ca))
        async with aclosing(Clients(ClientConfig())) as clients:
            await clients.send(clients.build_request("GET", BEHIND_PROXY, headers={}))


async def probe(url, ca):
    view = RuntimeView([], {"SSL_CERT_FILE": str(ca)}, OWN_ROOT)
    await get(url, view.tls_context(RegistryEndpoint(url), verify=True))


async def probe_by_proxy(url, ca):
    environment = {"HTTPS_PROXY": url, "SSL_CERT_FILE": str(ca)}
    view = RuntimeView([RegistryEndpoint(f"{BEHIND_PROXY}/v2")], environment, OWN_ROOT)
    await RegistryProber(lambda _: view).probe(Reference.parse("server.test/app:v1"), ProbeKind.RESOLVE)


def api_server_at(url, ca, proxy=None):
    def configure(configuration):
        configuration.host = url
        configuration.ssl_ca_cert = str(ca)
        configuration.proxy = proxy

    return configure


async def list_nodes(url, ca):
    client = RestClient(api_server_at(url, ca), kind="Node", rights="list nodes")
    await trio.to_thread.run_sync(client.list_all, "/api/v1/nodes", {}, None)


async def read_daemonset(url, ca):
    await trio.to_thread.run_sync(lambda: has_daemonset("images", "mirror", configure=api_server_at(url, ca)))


async def read_node(url, ca):
    await trio.to_thread.run_sync(read_node_labels, "node", api_server_at(url, ca))


async def read_node_by_proxy(url, ca):
    await trio.to_thread.run_sync(read_node_labels, "node", api_server_at(BEHIND_PROXY, ca, url))


@pytest.mark.parametrize(
    "client",
    [pull, pull_by_proxy, probe, probe_by_proxy, list_nodes, read_daemonset, read_node, read_node_by_proxy],
)
async def test_a_request_reaches_only_a_server_that_go_would_trust(client, tmp_path, nursery, mock_clock):
    async def is_reached(files, trusted):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.certificate, files.key)
        requests = []

        async def handle(stream):
            stream = trio.SSLStream(stream, context, server_side=True)
            with suppress(trio.BrokenResourceError):
                requests.append(await stream.receive_some())
                await stream.send_all(b"HTTP/1.1 403 X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, handle, listeners)
        with suppress(SpegelGossipError, httpx.TransportError):
            await client(f"https://127.0.0.1:{listeners[0].socket.getsockname()[1]}", trusted)
        return any(requests)

    authority = Authority(tmp_path)  # has no key usage, as from `openssl req -x509`
    files = authority.issue("server")

    assert await is_reached(files, authority.path)
    assert await is_reached(files, files.certificate), "a trusted certificate need not be a root"
    assert not await is_reached(files, Authority(tmp_path, "other").path)
    assert not await is_reached(authority.issue("expired", is_expired=True), authority.path)
    assert not await is_reached(authority.issue("misnamed", "127.0.0.2"), authority.path)
