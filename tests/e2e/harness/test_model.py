"""The simulation's containerd makes the same requests as a real one, and its pulls end the same way."""

import itertools
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import trio

from lab import kubelet
from lab.containerd import NEWEST, OLDEST
from lab.images import image
from lab.registry import HOST
from simulation.clock import Clock
from simulation.content import Containerd
from simulation.messages import Request, Response, serve
from simulation.network import HOST as CURRENT_HOST
from simulation.network import LOOPBACK, Host, Link, Network
from simulation.pulls import Puller, PullError
from simulation.registry import MANIFEST, Catalog
from spegel_gossip.pullpath.containerd_config.configuration import has_destination_policy
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

pytestmark = pytest.mark.differs_by_version

CONTAINERD_VERSIONS = (OLDEST, NEWEST)
NODES = 1
SIZE = 3_000_000
HOLD = 1.5
_seeds = itertools.count(50_000)


def whole(response):
    return response


def status(code):
    return lambda _response: Response(code)


def redirect(_response):
    return Response(307)


def cut(count):
    return lambda response: Response(response.status, response.headers, response.body, ends_after=count)


def late(seconds, then=whole):
    return lambda response: (seconds, then(response))


def short(response):
    return Response(200, {}, response.body[:1000])


def flipped(response):
    return Response(200, response.headers, b"x" + bytes(response.body[1:]))


class Script:
    """Both hosts' responses, and a record of the requests.

    Each host has a list of changes, which apply in turn to its responses for each layer, or for the tag. The
    last one repeats. The mirror lacks everything else.
    """

    def __init__(self, images, *, mirror, registry=(whole,), subject="layers"):
        self.images, self._changes, self._subject = images, {"mirror": mirror, "registry": registry}, subject
        self.blobs = {
            blob.digest: b"".join(blob.chunks()) for one in images for blob in (one.root, *one.blobs)
        }
        self._layers = {blob.digest for one in images for blob in one.blobs[1:]}
        self._lock = threading.Lock()
        self.registry_url = f"http://{HOST}"
        self.requests = []
        """The host, offset and reference of each request for the subject."""
        self.before_first_response = None
        """The hosts that had been asked when the first delayed layer was due."""

    def respond(self, host, request):
        """Return a delay in seconds, and the response."""
        reference = request.path.rpartition("/")[2]
        is_tag = reference.isdigit()
        digest = self.images[int(reference)].root.digest if is_tag else reference
        headers = {"content-type": MANIFEST, "docker-content-digest": digest}
        response = Response(200, headers, self.blobs[digest]).for_range(request)
        if not (is_tag if self._subject == "tag" else digest in self._layers):
            return 0, response if host == "registry" else Response(404)
        with self._lock:
            turn = sum((one[0], one[2]) == (host, reference) for one in self.requests)
            self.requests.append((host, request.offset, reference))
        changes = self._changes[host]
        result = changes[min(turn, len(changes) - 1)](response)
        delay, response = result if isinstance(result, tuple) else (0, result)
        if response.status == 307:
            response = Response(307, {"location": self.registry_url + request.path})
        return delay, response

    def delay_ended(self, response):
        if response.status == 200 and self.before_first_response is None:
            self.before_first_response = sorted(one[0] for one in self.requests)


def pull_with_model(script, version, *, has_policy, is_on_loopback):
    clock, catalog, results = Clock(), Catalog(), []
    catalog.blobs, catalog.labels = script.blobs, dict.fromkeys(script.blobs, "blob")
    network = Network(clock)
    node, registry = (Host(ip, Link(1000), Link(1000), 0.0001) for ip in ("10.0.0.1", "10.0.0.2"))
    network.names[HOST] = registry
    network.hosts[node.ip] = node
    containerd = Containerd(version, catalog, clock.current_time)
    containerd.has_destination_policy = has_policy
    puller = Puller(containerd, network, (LOOPBACK if is_on_loopback else node.ip, 1), lambda _text: None)

    def handler(host):
        async def respond(request, _client):
            delay, response = script.respond(host, request)
            if delay:
                await trio.sleep(delay)
                script.delay_ended(response)
            return response

        return respond

    async def pull(number):
        try:
            results.append(bool(await puller.pull(f"{HOST}/model:{number}")))
        except PullError:
            results.append(False)

    async def main():
        CURRENT_HOST.set(node)
        async with trio.open_nursery() as servers:
            servers.start_soon(serve, node, 1, handler("mirror"))
            servers.start_soon(serve, registry, 80, handler("registry"))
            async with trio.open_nursery() as pulls:
                for number in range(len(script.images)):
                    pulls.start_soon(pull, number)
            servers.cancel_scope.cancel()

    clock.run(main, seed=0)
    return results


class Server(ThreadingHTTPServer):
    block_on_close = False

    def __init__(self, namespace, address, host, script):
        super().__init__(("", 0), Handler, bind_and_activate=False)
        self.socket.close()
        with namespace.entered():
            self.socket = socket.create_server((address, 0))
        self.host, self.script = host, script
        self.url = f"http://{address}:{self.socket.getsockname()[1]}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self):
        request = Request(
            self.command, self.path, {name.lower(): text for name, text in self.headers.items()}
        )
        delay, response = self.server.script.respond(self.server.host, request)
        if delay:
            time.sleep(delay)  # noqa: TID251 - the delay is the case
            self.server.script.delay_ended(response)
        self.wfile.write(response.head())
        self.wfile.write(b"" if self.command == "HEAD" else response.body[: response.ends_after])
        self.close_connection = response.ends_after is not None

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


def pull_with_containerd(script, node, *, is_on_loopback):
    with ExitStack() as stack:
        mirror, registry = (
            stack.enter_context(Server(node.namespace, address, host, script))
            for host, address in (
                ("mirror", LOOPBACK if is_on_loopback else node.address),
                ("registry", node.address),
            )
        )
        script.registry_url = registry.url
        stack.callback(mirror.shutdown)
        stack.callback(registry.shutdown)
        (node.hosts / HOST / "hosts.toml").write_text(f'server = "{registry.url}"\n[host."{mirror.url}"]\n')
        with ThreadPoolExecutor() as pool:
            names = [f"{HOST}/model:{number}" for number in range(len(script.images))]
            return [
                pull.image_id is not None for pull in pool.map(lambda name: kubelet.pull(node, name), names)
            ]


@pytest.fixture(scope="module")
def node(shared_lab):
    kubelet.enable_cri(shared_lab.nodes)
    return shared_lab.nodes[0]


def run_both(node, images, *, is_on_loopback=False, **changes):
    """Return the scripts of the real pull and of the model's, after checking that the pulls end alike."""
    real, model = Script(images, **changes), Script(images, **changes)
    with closing(ContainerdService(ContainerdConfig(address=node.containerd.socket))) as service:
        options = {"has_policy": has_destination_policy(service), "is_on_loopback": is_on_loopback}
    expected = pull_with_containerd(real, node, is_on_loopback=is_on_loopback)
    assert pull_with_model(model, node.containerd.build.version, **options) == expected
    return real, model


REQUESTS = {
    "mirror has the layer": {"mirror": [whole]},
    **{f"mirror responds with {code}": {"mirror": [status(code)]} for code in (404, 429, 502, 503)},
    **{
        f"registry responds with {code}": {"mirror": [status(404)], "registry": [status(code)]}
        for code in (429, 503)
    },
    "mirror redirects the tag": {"mirror": [redirect], "subject": "tag"},
    "resumes after a redirect": {"mirror": [redirect], "registry": [cut(1_500_000), whole]},
    **{f"redirect gets {code}": {"mirror": [redirect], "registry": [status(code)]} for code in (429, 503)},
    "mirror redirects from loopback": {
        "mirror": [redirect],
        "registry": [status(404)],
        "is_on_loopback": True,
    },
    "mirror resolves the tag": {"mirror": [whole], "subject": "tag"},
    **{f"tag gets {code}": {"mirror": [status(code)], "subject": "tag"} for code in (404, 502)},
    "resumes at the mirror": {"mirror": [cut(1_500_000), whole]},
    "resumes at the registry": {"mirror": [cut(1_500_000), status(404)]},
    **{f"{count} empty responses": {"mirror": [*[cut(0)] * count, whole]} for count in (3, 4)},
    **{
        f"{count} empty responses after some bytes": {"mirror": [cut(1000), *[cut(0)] * count, whole]}
        for count in (2, 3)
    },
    "a complete but short response": {"mirror": [short]},
    "wrong bytes": {"mirror": [flipped]},
}


@pytest.mark.parametrize("case", REQUESTS)
def test_the_same_hosts_are_asked_for_the_same_offsets(node, case):
    real, model = run_both(node, [image(next(_seeds), [SIZE])], **REQUESTS[case])

    assert real.requests
    assert model.requests == real.requests


@pytest.mark.parametrize(
    ("pulls", "changes"),
    [
        pytest.param(1, {"mirror": [late(HOLD)]}, id="three slots"),
        pytest.param(2, {"mirror": [late(2 * HOLD)]}, id="two pulls"),
        pytest.param(
            1, {"mirror": [late(HOLD / 2, status(404))], "registry": [late(HOLD)]}, id="a 404 frees its slot"
        ),
        pytest.param(1, {"mirror": [redirect], "registry": [late(HOLD)]}, id="a redirect keeps its slot"),
    ],
)
def test_the_same_number_of_requests_run_at_once(node, pulls, changes):
    real, model = run_both(node, [image(next(_seeds), [0] * (6 // pulls)) for _ in range(pulls)], **changes)

    assert real.before_first_response
    assert model.before_first_response == real.before_first_response


@pytest.mark.matrix
@pytest.mark.parametrize("seconds", [27, 33])
def test_a_silent_mirror_is_given_up_after_the_same_time(node, seconds):
    real, model = run_both(node, [image(next(_seeds))], mirror=[late(seconds)])

    assert model.requests == real.requests
