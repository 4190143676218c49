"""What the mirror relies on in CRI's pulls. See docs/internals/containerd.md."""

import pytest

from e2e.harness.behaviour import CHALLENGE, hang_up
from lab.containerd import BOTH
from lab.front import WEB_PAGE
from lab.kubelet import pull
from spegel_gossip.endpoint.decline import MESSAGE_PREFIX
from spegel_gossip.net.clients import is_for_name
from spegel_gossip.net.http.head import Request
from spegel_gossip.pullpath.containerd_config.configuration import has_destination_policy
from spegel_gossip.stores.containerd.error_chain import Cause

CONTAINERD_VERSIONS = BOTH
DIFFERS_BY_VERSION = True
NODES = 1


@pytest.mark.parametrize(
    ("rule", "cause", "status"),
    [
        (lambda _: 404, Cause.NOT_FOUND, 0),
        (lambda _: 403, Cause.STATUS, 403),
        (lambda _: 503, Cause.STATUS, 503),
        (hang_up, Cause.NO_RESPONSE, 0),
        (lambda _: (307, {"Location": f"{MESSAGE_PREFIX} advice"}), Cause.MESSAGE, 0),
    ],
)
def test_the_error_of_each_response_is_recognised(scene, rule, cause, status):
    scene.front.rule = rule

    chain, text = scene.error(scene.front.url)

    assert (chain.cause, chain.status, chain.is_resolved) == (cause, status, False), text
    assert cause is not Cause.MESSAGE or "advice" in text


def test_the_error_of_a_missing_login_is_recognised(scene):
    scene.front.rule = lambda _: CHALLENGE

    chain, text = scene.error(scene.front.url)

    assert chain.cause is Cause.DENIED or chain.status == 401, text


def test_the_error_of_each_failed_connection_is_recognised(scene):
    front, _ = scene.serve_with_tls()
    plain_as_tls = scene.front.url.replace("http:", "https:")
    urls = ("http://127.0.0.1:1", "https://nowhere.invalid", front.url, plain_as_tls)

    causes = [scene.error(url)[0].cause for url in urls]

    assert causes == [Cause.NO_CONNECTION] * 2 + [Cause.HANDSHAKE] * 2


@pytest.mark.parametrize(("verdict", "cause"), [(503, Cause.STATUS), (WEB_PAGE, Cause.NO_RESPONSE)])
def test_the_error_of_a_token_service_is_recognised(scene, verdict, cause):
    challenge = 401, {"WWW-Authenticate": f'Bearer realm="{scene.front.url}/token",service="lab"'}
    scene.front.rule = lambda one: verdict if one.path == "/token" else challenge

    chain, text = scene.error(scene.front.url)

    assert (chain.cause, chain.is_at_token) == (cause, True), text


def test_a_request_shows_whether_it_is_for_the_name(scene):
    scene.front.omitted_header = "Docker-Content-Digest"
    scene.route(scene.front.url)

    assert pull(scene.node, str(scene.name)).error == ""

    kinds = {
        (one.method, one.path.endswith("/v1"), is_for_name(Request(one.method, one.path, head, 0, True)))
        for one in scene.front.requests
        for head in [{"accept": one.headers["Accept"]}]
    }
    assert kinds == {("HEAD", True, True), ("GET", True, True), ("GET", False, False)}


def test_a_failed_request_at_the_first_host_hides_no_status(scene):
    first = scene.serve()
    first.rule, scene.front.rule = lambda _: (307, {"Location": f"{MESSAGE_PREFIX} advice"}), lambda _: 503

    chain, text = scene.error(first.url, scene.front.url)

    assert chain.status == 503 if scene.lab.build.is_at_least(2, 0) else chain.cause is Cause.MESSAGE, text


def test_the_transfer_plugin_announces_the_destination_policy(scene):
    scene.front.rule = lambda _: (307, {"Location": "http://127.0.0.1:1/"})

    chain, text = scene.error(scene.front.url)

    is_announced = has_destination_policy(scene.service())
    assert chain.cause is (Cause.POLICY if is_announced else Cause.NO_CONNECTION), text
