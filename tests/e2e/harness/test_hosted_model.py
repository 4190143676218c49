"""A simulated pull from a hosted registry takes as many round trips as a real containerd needs.

The image has one layer, so no requests overlap. Each request then costs one round trip, and each connection
two more: one for TCP, and one for TLS 1.3.
"""

import itertools
import ssl
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import trio

from integration.net.wire.certificates import Authority
from lab import kubelet
from lab.containerd import NEWEST, OLDEST
from lab.images import index
from lab.registry import HOST
from lab.stock_registry import HTTPS_PORT, SYSTEM_CAS
from simulation.clock import Clock
from simulation.content import Containerd
from simulation.messages import Request, Response, serve
from simulation.network import HOST as CURRENT_HOST
from simulation.network import LOOPBACK, Host, Link, Network
from simulation.pulls import Puller
from simulation.registry import Catalog, RegistryModel
from simulation.scenario import Image, Registry
from spegel_gossip.node.resolution import _own_platform

CONTAINERD_VERSIONS = (OLDEST, NEWEST)
NODES = 1
NAME = f"{HOST}/hosted:v1"
SETTINGS = Registry(HOST, has_logins=True, is_hosted=True)
NAMES = HOST, SETTINGS.token_host, SETTINGS.blob_host
MIRROR_PORT = 29_400
ROUND_TRIP = 1.0
_seeds = itertools.count(60_000)


class RealCatalog(Catalog):
    """Has one image that a real containerd can unpack."""

    def __init__(self):
        super().__init__()
        image = index(next(_seeds), [_own_platform().architecture], layers=1)
        self.blobs = {one.digest: b"".join(one.chunks()) for one in (*image.manifests, *image.blobs)}
        self.labels = dict.fromkeys(self.blobs, "blob")
        self._root = image.root.descriptor()

    def build(self, _image):
        return self.parse(self._root)


class Hosts:
    """The registry's model, behind a mirror that serves the requests in `served`, and redirects the rest."""

    def __init__(self, catalog, served):
        self.catalog, self.served = catalog, served
        self._registry = RegistryModel(SETTINGS, catalog, time.time)
        self._registry.push(Image(NAME, ()))
        self.requests = []
        self.handshakes = []

    async def respond(self, request, client):
        host = request.headers["host"].partition(":")[0]
        if host in NAMES:
            response = await self._registry.respond(request, client)
            self.requests.append((host, request.method, request.path, response.status))
            return response
        kind, reference = request.path.split("/")[-2:]
        if request.method == "GET" and kind in self.served:
            return Response(200, {}, self.catalog.blobs[reference])
        return Response(307, {"location": f"http://{HOST}{request.path}"})


def round_trips_of_model(hosts, version):
    clock = Clock()
    network = Network(clock)
    node = Host("10.0.0.1", Link(1000), Link(1000), 0)
    registry = Host("10.0.0.2", Link(1000), Link(1000), ROUND_TRIP / 2, is_hosted=True)
    network.names = dict.fromkeys(NAMES, registry)
    mirror = None if hosts.served is None else (LOOPBACK, MIRROR_PORT)
    puller = Puller(
        Containerd(version, hosts.catalog, clock.current_time), network, mirror, lambda _text: None
    )

    async def main():
        CURRENT_HOST.set(node)
        async with trio.open_nursery() as servers:
            servers.start_soon(serve, node, MIRROR_PORT, hosts.respond)
            servers.start_soon(serve, registry, 80, hosts.respond)
            await trio.sleep(0.001)
            await puller.pull(NAME)
            servers.cancel_scope.cancel()

    clock.run(main, seed=0)
    return round(clock.now / ROUND_TRIP)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        if isinstance(self.connection, ssl.SSLSocket):
            self.server.hosts.handshakes.append(self.connection.version())
        with suppress(OSError):
            super().handle()

    def do_GET(self):
        headers = {name.lower(): text for name, text in self.headers.items()}
        response = trio.run(self.server.hosts.respond, Request(self.command, self.path, headers), None)
        body = b"" if self.command == "HEAD" else response.body
        self.wfile.write(response.head().replace(b"http://", b"https://") + body)

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def serving(listener, hosts):
    with ThreadingHTTPServer(("", 0), Handler, bind_and_activate=False) as server:
        server.socket.close()
        server.socket, server.hosts = listener, hosts
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def round_trips_of_containerd(hosts, node, tls):
    mirror = "" if hosts.served is None else f'[host."http://{node.address}:{MIRROR_PORT}"]\n'
    (node.hosts / HOST / "hosts.toml").write_text(f'server = "https://{HOST}"\n[host]\n{mirror}')
    with (
        serving(node.namespace.listen(MIRROR_PORT), hosts),
        serving(tls.wrap_socket(node.namespace.listen(HTTPS_PORT), server_side=True), hosts),
    ):
        assert not kubelet.pull(node, NAME).error
    assert set(hosts.handshakes) == {"TLSv1.3"}
    return len(hosts.requests) + 2 * len(hosts.handshakes)


@pytest.fixture(scope="module")
def tls(shared_lab, tmp_path_factory):
    """The registry's TLS context. The node trusts its CA, and finds its names at the node's own address."""
    node, directory = shared_lab.nodes[0], tmp_path_factory.mktemp("hosted")
    files = Authority(directory).issue("registry", node.address, hosts=NAMES)
    (directory / "hosts").write_text(f"{node.address} {' '.join(NAMES)}\n")
    node.namespace.files |= {Path("/etc/hosts"): directory / "hosts", SYSTEM_CAS: files.authority}
    kubelet.enable_cri([node])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    return context


SERVED = {
    "no mirror": None,
    "a new image": (),
    "the first lease is a blob": ("manifests",),
    "a held image": ("manifests", "blobs"),
}


@pytest.mark.parametrize("case", SERVED)
@pytest.mark.differs_by_version
def test_a_pull_takes_the_same_round_trips(shared_lab, tls, case):
    node, catalog = shared_lab.nodes[0], RealCatalog()
    real, model = Hosts(catalog, SERVED[case]), Hosts(catalog, SERVED[case])

    counted = round_trips_of_containerd(real, node, tls)
    simulated = round_trips_of_model(model, node.containerd.build.version)

    assert model.requests == real.requests
    assert simulated == counted
