"""A test pull sends the request that a pod's pull sends, and so ends as that pull would.

The twin's examples `header_in_a_drop_in` and `header_that_has_left_the_file` have the chart's pod.
"""

import ssl
from contextlib import ExitStack

import pytest

from e2e.resolving.scenes import SEEDS, Bench, result
from lab.kubelet import enable_cri, pull
from lab.process import wait_until
from lab.registry import HOST
from spegel_gossip.resolving.testpull.direct import TEST_HEADER

SINCE = "2.0"
pytestmark = pytest.mark.differs_by_version

HEADERS = 'X-Team = ["payments", "größe"]\nCookie = ["site=a"]'


def set_headers(bench, headers):
    for node in bench.lab.nodes:
        node.containerd.more_config = f'[plugins."io.containerd.cri.v1.images".registry.headers]\n{headers}\n'
    enable_cri(bench.lab.nodes)


@pytest.fixture(scope="module")
def started(shared_lab, tmp_path_factory):
    with ExitStack() as stack:
        stack.callback(shared_lab.end_nodes)
        bench = Bench(shared_lab, stack, None, tmp_path_factory.mktemp("bench"))
        shared_lab.registry.start(tokens=bench.tokens)
        set_headers(bench, HEADERS)
        bench.start(bench.registry.url)
        yield bench


@pytest.fixture
def bench(started):
    """Each test has a registry of its own, of which the mirrors know nothing."""
    started.host = f"registry-{next(SEEDS)}.lab"
    started.repository = f"public/app{next(SEEDS)}"
    return started


def route(bench, *urls, settings=""):
    bench.route(*urls, settings=settings)
    for node in bench.lab.nodes:
        (node.hosts / HOST).copy(node.hosts / bench.host)


def hold(bench):
    """Return an image that the holder has, once its mirror's probe has reached the registry."""
    image = bench.hold("v1")
    wait_until(
        lambda: any(bench.host in one for one in bench.holder.saved_facts("progress")), what="the probe"
    )
    return image


def fields(request):
    """Only the digest, the test's own header and the way to repeat a header may differ."""
    headers = {name.lower(): ", ".join(request.headers.get_all(name)) for name in request.headers}
    headers.pop(TEST_HEADER, None)
    # If the request for a digest gets a 503, containerd 2.1 repeats it among the blobs.
    path = request.path.rpartition("/")[0].replace("/blobs", "/manifests")
    return request.method, path, request.query, request.certificate, headers


def plain(bench):
    return bench.front(), ""


def with_ca(bench):
    return bench.front(bench.tls()), f'ca = "{bench.authority.path}"'


def unverified(bench):
    return bench.front(bench.tls()), "skip_verify = true"


def with_certificate(bench):
    tls, client = bench.tls(), bench.authority.issue("node")
    tls.verify_mode = ssl.CERT_OPTIONAL
    tls.load_verify_locations(bench.authority.path)
    return bench.front(
        tls
    ), f'ca = "{bench.authority.path}"\nclient = [["{client.certificate}", "{client.key}"]]'


def with_headers(bench):
    return bench.front(), """header = { X-Api-Key = 'a "secret"', User-Agent = "fleet/1", X-Team = "ops" }"""


def below_a_path(bench):
    front = bench.front()
    front.api_root = "/v2/hub/"
    return front, "override_path = true"


def default_host(bench):
    front = bench.front()
    bench.host = front.url.removeprefix("http://")
    return front, ""


@pytest.mark.parametrize(
    "host", [default_host, plain, with_ca, unverified, with_certificate, with_headers, below_a_path]
)
def test_the_tests_request_has_every_field_of_the_pods(bench, host):
    front, settings = host(bench)
    route(bench, front.url + front.api_root.rstrip("/"), settings=settings)
    image = hold(bench)
    front.requests.clear()
    front.rule = lambda _request: 503

    bench.assert_covered(image)

    pods = {repr(fields(one)) for one in front.requests if one.client == bench.control.address}
    tests = {repr(fields(one)) for one in front.requests if TEST_HEADER in one.headers}
    assert tests == pods
    assert "payments" in tests.pop()
    wait_until(lambda: not [*bench.puller.directory.rglob("trust/*")], what="the tests' files to be deleted")


@pytest.mark.parametrize("gateway", [pytest.param("all", marks=pytest.mark.matrix), "existing"])
def test_a_gateway_that_fails_only_probes_causes_no_outage(bench, gateway):
    route(bench, (front := bench.front()).url)
    hold(bench)
    new = bench.push("v1")

    def rule(request):
        is_checked = gateway == "all" or request.path.endswith(("/v2/", "/v1"))
        return 503 if is_checked and "X-Team" not in request.headers else None

    front.rule = rule

    assert bench.compare("v1") == result(new)
    assert any(TEST_HEADER in one.headers for one in front.requests)
    findings = [one["summary"] for one in bench.puller.admin("/findings")["findings"]]
    assert [one for one in findings if bench.host in one and "considered down" in one] == []


@pytest.mark.matrix
def test_a_failing_cache_before_a_firewalled_registry_is_covered_at_once(bench, request):
    cache, registry = bench.front(), bench.front()
    bench.registry.namespace.close_port(registry.port, "tcp")
    request.addfinalizer(bench.registry.namespace.heal)
    route(bench, cache.url, registry.url)
    image = hold(bench)

    cache.rule = lambda _request: 503

    assert pull(bench.puller, bench.name("v1")) == result(image)


@pytest.mark.matrix
def test_a_closed_port_is_covered_although_a_cache_comes_before_the_mirror(bench):
    cache, registry = bench.front(), bench.front()
    cache.rule = lambda _request: 404
    route(bench, registry.url)
    image = hold(bench)
    file = bench.puller.hosts / bench.host / "hosts.toml"
    file.write_text(file.read_text().replace("[host]\n", f'[host."{cache.url}"]\n'))
    set_headers(bench, HEADERS)

    registry.close()

    bench.assert_covered(image)


def test_a_restarted_containerd_is_asked_for_its_headers_again(bench, request):
    route(bench, (front := bench.front()).url)
    image = hold(bench)
    front.rule = lambda _request: 503
    bench.assert_covered(image)
    request.addfinalizer(lambda: set_headers(bench, HEADERS))
    set_headers(bench, "")
    front.requests.clear()

    def has_tested():
        pull(bench.puller, bench.name("v1"))
        return any(TEST_HEADER in one.headers for one in front.requests)

    wait_until(has_tested, what="a test pull")

    assert [one for one in front.requests if "X-Team" in one.headers] == []
