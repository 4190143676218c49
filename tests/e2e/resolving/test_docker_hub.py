"""The manifest downloads that Docker Hub counts behind a cache. The last node has no mirror."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from e2e.resolving.scenes import REFUSED, SEEDS, result
from lab import images, warming
from lab.front import Front, delay
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT
from lab.process import Process, wait_until
from lab.tokens import BASIC, LOGIN

NODES = 4
HUB, PUBLIC_CACHE, OWN_CACHE = "registry-1.docker.io", "mirror.gcr.io", "cache.lab"
DISTRIBUTION_PORT = 5080
FAR = 0.6
"""Seconds for a request with its handshakes and its token, if Docker Hub is 100 ms away."""
CHALLENGE = (401, {"WWW-Authenticate": 'Basic realm="lab"'})


class Hub:
    """Docker Hub takes `delay` for each response. The project `private` needs a login."""

    def __init__(self, lab, stack):
        self.lab, self._stack = lab, stack
        *self.mirrored, self.control = lab.nodes
        self.delay, self.is_at_limit, self.downloads = 0.0, False, 0
        self.url = self.host(HUB, self._respond)

    def _respond(self, request):
        delay(self.delay)(request)
        if "/private/" in request.path and request.headers["Authorization"] != BASIC:
            return CHALLENGE
        if request.is_manifest and request.method == "GET":
            if self.is_at_limit:
                return 429
            self.downloads += 1
        return None

    def host(self, name, rule):
        front = self._stack.enter_context(closing(Front(self.lab.registry)))
        front.rule = rule
        return f"http://{name}:{front.port}"

    def distribution(self, directory):
        """Start a real pull-through cache, and return its URL."""
        namespace, config = self.lab.registry.namespace, directory / "cache.yml"
        config.write_text(
            f"version: 0.1\nstorage: {{filesystem: {{rootdirectory: {directory}/cache}}}}\n"
            f"http: {{addr: ':{DISTRIBUTION_PORT}'}}\n"
            f"proxy: {{remoteurl: 'http://{namespace.address}:{urlsplit(self.url).port}'}}\n"
        )
        namespace.run("iptables", "-A", "INPUT", "-p", "tcp", f"--dport={DISTRIBUTION_PORT}", "-j", "ACCEPT")
        log = directory / "cache.log"
        cache = Process(namespace.argv("docker-registry", "serve", str(config)), log=log)
        self._stack.callback(cache.kill)
        wait_until(
            lambda: bool(namespace.run("ss", "-Hltn", "sport", "=", f":{DISTRIBUTION_PORT}")),
            what="the cache to listen",
            logs=[log],
            still_possible=cache.is_running,
        )
        return f"http://{OWN_CACHE}:{DISTRIBUTION_PORT}"

    def start(self, *urls, arguments=()):
        """List these hosts after the mirror, and start the mirrors. The last URL is the server."""
        for node in self.lab.nodes:
            mirror = [] if node is self.control else [f"http://127.0.0.1:{MIRROR_PORT}"]
            tables = "".join(f'[host."{url}"]\n' for url in (*mirror, *urls[:-1]))
            (node.hosts / "docker.io" / "hosts.toml").write_text(f'server = "{urls[-1]}"\n[host]\n{tables}')
        self.lab.start_nodes(*arguments, nodes=self.mirrored)
        for node in self.mirrored:
            node.wait_settled()

    def push(self, name):
        image = images.index(next(SEEDS))
        self.lab.registry.push(image, *name.removeprefix("docker.io/").split(":"))
        return image

    def hold(self, name, login=None):
        image = self.push(name)
        assert pull(self.mirrored[0], name, login) == result(image)
        self.mirrored[1].wait_holders(name, self.mirrored[0].name)
        return image

    def cost(self, nodes, name, image):
        """Pull on these nodes at once, and return the downloads that Docker Hub has counted."""
        before = self.downloads
        with ThreadPoolExecutor(len(nodes)) as pool:
            assert list(pool.map(lambda node: pull(node, name), nodes)) == [result(image)] * len(nodes)
        return self.downloads - before


@pytest.fixture(scope="module")
def named_lab(shared_lab):
    hosts = shared_lab.directory / "etc-hosts"
    names = f"{HUB} {PUBLIC_CACHE} {OWN_CACHE}"
    hosts.write_text(f"127.0.0.1 localhost\n{shared_lab.registry.namespace.address} {names}\n")
    for node in shared_lab.nodes:
        node.namespace.files[Path("/etc/hosts")] = hosts
    enable_cri(shared_lab.nodes)
    return shared_lab


@pytest.fixture
def hub(named_lab):
    with ExitStack() as stack:
        stack.callback(named_lab.end_nodes)
        yield Hub(named_lab, stack)


def new_name(project="team"):
    return f"docker.io/{project}/app{next(SEEDS)}:v1"


def lacks_images(request):
    return None if request.path == "/v2/" else 404


def bearer_challenge(request):
    return 401, {"WWW-Authenticate": f'Bearer realm="http://{request.headers["Host"]}/token",service="lab"'}


def token(text):
    return 200, {"Content-Type": "application/json"}, json.dumps({"token": text}).encode()


def test_a_cold_distribution_downloads_no_more_than_with_no_mirror(hub, tmp_path):
    hub.start(hub.distribution(tmp_path), hub.url)
    hub.delay = 0.2  # Requests that race for a cold name then both download it.

    def costs(node):
        return [hub.cost([node], name, hub.push(name)) for name in (new_name(), new_name())]

    assert costs(hub.mirrored[0]) == costs(hub.control) == [2, 2]


def test_a_moved_tag_costs_one_pull_behind_a_public_cache(hub):
    hub.start(hub.host(PUBLIC_CACHE, lacks_images), hub.url)
    name = new_name()
    hub.cost(hub.mirrored, name, hub.push(name))
    hub.delay = FAR
    moved = hub.push(name)

    assert (hub.cost(hub.mirrored, name, moved), hub.cost([hub.control], name, moved)) == (2, 2)


@pytest.mark.parametrize(
    ("project", "login"), [pytest.param("team", None, marks=pytest.mark.matrix), ("private", LOGIN)]
)
def test_a_warm_image_pulls_at_the_limit_behind_a_public_cache(hub, project, login):
    name = new_name(project)
    warms = f"--warm={name.removesuffix(':v1')}.*"
    hub.start(hub.host(PUBLIC_CACHE, lacks_images), hub.url, arguments=(warms, warming.ROOMY))
    node, image = hub.mirrored[1], hub.hold(name, login)
    wait_until(lambda: image.root.digest in warming.warm(node), what="the warm image", logs=[node.log])
    hub.delay, hub.is_at_limit = FAR, True

    assert (pull(node, name, login), pull(hub.control, name, login)) == (result(image), REFUSED)


def test_a_block_holds_if_docker_hub_refuses_the_secret_of_the_cache(hub):
    blocked = set()

    def hide_from_guests(request):
        if request.path == "/token":
            return token("member" if request.headers["Authorization"] == BASIC else "guest")
        if request.headers["Authorization"] != "Bearer member":
            return 404 if "Authorization" in request.headers else bearer_challenge(request)
        return 412 if request.method == "GET" and request.path.rpartition("/")[2] in blocked else None

    def serve_only_guests(request):
        if request.path == "/token":
            return 401 if "Authorization" in request.headers else token("guest")
        return None if "Authorization" in request.headers else bearer_challenge(request)

    hub.start(hub.host(OWN_CACHE, hide_from_guests), hub.host(HUB, serve_only_guests))
    name = new_name()
    blocked.update(one.digest for one in hub.hold(name, LOGIN).manifests)

    assert pull(hub.mirrored[1], name, LOGIN) == pull(hub.control, name, LOGIN) == REFUSED


@pytest.mark.parametrize(("arguments", "cost"), [((), 2), (("--no-renew-manifests",), 0)])
def test_behind_an_own_cache_that_lacks_the_image_only_renewal_costs_a_pull(hub, arguments, cost):
    hub.start(hub.host(OWN_CACHE, lacks_images), hub.url, arguments=arguments)
    name = new_name()
    image = hub.hold(name)

    assert (hub.cost([hub.mirrored[1]], name, image), hub.cost([hub.control], name, image)) == (cost, 2)


@pytest.mark.parametrize(("prefix", "cost"), [("/v2/", 0), ("/v2/team/", 2)])
def test_a_host_counts_as_docker_hub_only_if_it_redirects_the_check(hub, prefix, cost):
    def redirect(request):
        return (307, {"Location": hub.url + request.path}) if request.path.startswith(prefix) else None

    hub.start(hub.host(OWN_CACHE, redirect))
    name = new_name()

    assert hub.cost([hub.mirrored[1]], name, hub.hold(name)) == cost
