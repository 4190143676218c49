"""What the direct test pull relies on, and containerd does not document (docs/internals/containerd.md)."""

import pytest

from e2e.harness.behaviour import CHALLENGE, LOGIN, hang_up
from lab.front import NOTICE, WEB_PAGE
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.probes.results import Contact
from spegel_gossip.resolving.testpull.results import Result

SINCE = "2.0"
DIFFERS_BY_VERSION = True
NODES = 1


def test_a_transfer_ends_between_the_name_and_the_first_download(scene):
    service = scene.service()
    before = service.blobs(), service.images()

    result = scene.test(login=LOGIN, is_survey=True)

    assert result is (Result.SERVED if scene.lab.build.is_at_least(2, 2) else Result.RESOLVED)
    assert [(one.method, one.path.rpartition("/")[2]) for one in scene.front.requests] == [("HEAD", "v1")]
    assert (service.blobs(), service.images(), service.ingests()) == (*before, [])


@pytest.mark.parametrize(
    ("rule", "result"),
    [
        (lambda _: None, Result.ANSWERED),
        (lambda _: 503, Result.SERVER_ERROR),
        (lambda _: WEB_PAGE, Result.WEB_PAGE),
        (lambda _: NOTICE, Result.WEB_PAGE),
        (hang_up, Result.FAILED),
    ],
)
def test_a_transfer_reports_what_its_only_host_does(scene, rule, result):
    scene.route("http://127.0.0.1:1")
    scene.front.rule = rule

    assert scene.test() is result
    assert {one.method for one in scene.front.requests} == {"HEAD"}


def test_a_transfer_shows_a_challenge_and_sends_only_the_given_login(scene):
    scene.front.rule = lambda one: None if one.headers["Authorization"] else CHALLENGE

    assert scene.test(contact=Contact.NONE) is Result.GOT_FURTHER
    assert not any(one.headers["Authorization"] for one in scene.front.requests)
    assert scene.test(login=LOGIN) is Result.ANSWERED
    assert scene.front.requests[-1].headers["Authorization"] == "Basic dXNlcjpwYXNzd29yZA=="


def test_containerds_own_login_reaches_only_its_own_host(scene):
    other = scene.serve()
    scene.front.rule = other.rule = lambda one: None if one.headers["Authorization"] else CHALLENGE
    own = LoginIdentity(
        "own", is_own=True, own_secrets={scene.front.url.removeprefix("http://"): LOGIN.secret}
    )

    assert scene.test(login=own) is Result.ANSWERED
    scene.front.rule = lambda one: (307, {"Location": other.url + one.path})
    assert scene.test(login=own) is Result.REFUSED
    assert {one.headers["Authorization"] for one in other.requests} == {None}


def test_a_transfer_has_the_hosts_tls_settings_and_no_others(scene):
    front, authority = scene.serve_with_tls()

    assert scene.test(front.url, ca_files=(str(authority),)) is Result.ANSWERED
    assert scene.test(front.url, skip_verify=True) is Result.ANSWERED
    assert scene.test(front.url) is Result.BAD_HANDSHAKE
