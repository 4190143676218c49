"""With default values, public images keep their outage cover wherever the mirror's own probes fall short."""

import pytest

from e2e.resolving.scenes import REFUSED, result
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.process import wait_until
from lab.registry import REGISTRY_PORT
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH
HAS_DEFAULT_POLICY = True


def pull_before_the_install(bench):
    image = bench.push("v1")
    assert pull(bench.holder, bench.name("v1"), LOGIN) == result(image)
    return image


def test_an_image_from_before_the_install_keeps_its_cover_when_all_mirrors_restart(bench):
    bench.make_public()
    bench.route(bench.registry.url)
    image = pull_before_the_install(bench)
    bench.restart_mirrors()
    bench.wait_covered("v1")
    bench.registry.stop()

    for node in (bench.holder, bench.puller):
        node.stop()
    bench.lab.start_nodes(nodes=[bench.holder, bench.puller])

    bench.wait_known(bench.name("v1"), image)
    bench.assert_covered(image)


@pytest.mark.matrix
def test_a_mirror_that_starts_in_an_outage_surveys_its_images_afterwards(bench):
    bench.make_public()
    bench.route(bench.registry.url)
    image = pull_before_the_install(bench)
    bench.registry.stop()
    bench.restart_mirrors()
    bench.wait_covered("v1", is_covered=False)

    bench.registry.start(tokens=bench.tokens)
    bench.wait_covered("v1", timeout=120)
    wait_until(lambda: bench.holder.saved_facts("reached"), what="a probe to reach the registry")
    bench.registry.stop()

    bench.assert_covered(image)


def test_a_cache_gives_cover_where_the_registry_is_out_of_reach(bench):
    cache = bench.front()
    bench.make_public()
    bench.start(cache.url, "http://127.0.0.1:1")
    image = bench.hold("v1")
    bench.wait_covered("v1")

    cache.close()

    bench.assert_covered(image)


def with_the_nodes_ca(bench):
    bench.set_for_containerd_alone(SSL_CERT_FILE=bench.authority.path)
    front = bench.front(bench.tls())
    bench.start(front.url)
    return front


def with_the_nodes_ca_for_a_cache(bench):
    bench.set_for_containerd_alone(SSL_CERT_FILE=bench.authority.path)
    front = bench.front(bench.tls())
    bench.start(front.url, "http://127.0.0.1:1")
    return front


def with_containerds_proxy(bench):
    proxy, address = bench.front(), bench.registry.namespace.address
    bench.registry.start(is_private=False)
    proxy.rule = lambda one: (401, {"WWW-Authenticate": "Basic"}) if _needs_login(one) else None
    bench.set_for_containerd_alone(HTTP_PROXY=proxy.url)
    bench.start(f"http://{address}:{REGISTRY_PORT + 999}")  # Its firewall drops the probes.
    return proxy


def _was_refused(front, bench):
    surveyed = f"/v2/{bench.repository}/manifests/sha256:"
    return any(one.method == "HEAD" and one.path.startswith(surveyed) for one in front.requests)


def _needs_login(request):
    return "/public/" not in request.path and not request.headers["Authorization"]


@pytest.mark.parametrize(
    "setup",
    [
        with_the_nodes_ca,
        pytest.param(with_the_nodes_ca_for_a_cache, marks=pytest.mark.matrix),
        pytest.param(with_containerds_proxy, marks=pytest.mark.matrix),
    ],
)
def test_containerd_shows_what_is_public_where_a_probe_cannot(bench, setup):
    front = setup(bench)
    private = bench.repository
    bench.make_public()
    public, image = bench.repository, bench.hold("v1")
    bench.wait_covered("v1", timeout=120)
    bench.repository = private
    bench.hold("v1")
    if setup is with_the_nodes_ca_for_a_cache:  # A cache's refusal leaves no fact.
        wait_until(lambda: _was_refused(front, bench), what="the private image's survey", timeout=120)
    else:
        bench.wait_surveyed(timeout=120)

    front.close()
    bench.puller.cli("outage", "start", "registry.lab", "--for=10m")

    assert pull(bench.puller, bench.name("v1"), LOGIN) == REFUSED
    bench.repository = public
    assert pull(bench.puller, bench.name("v1")) == result(image)
