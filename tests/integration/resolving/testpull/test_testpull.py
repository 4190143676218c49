"""What the twin test cannot draw: other releases' errors, a `dial_timeout`, and CRI without the mirror."""

import math
from dataclasses import replace
from http import HTTPStatus

import pytest
import trio
import trio.testing

from fakes.content_requests import content_request
from spegel_gossip.endpoint.decline import reply_to_test
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.testpull.results import FailedHost, Result, Route
from spegel_gossip.resolving.testpull.through_cri import PullTester
from spegel_gossip.stores.containerd.puller import _translate_error

REGISTRY, CACHE = RegistryEndpoint("https://registry.test/v2"), RegistryEndpoint("https://cache.test/v2")
HOST = FailedHost(REGISTRY, ProbeResult(ProbeOutcome.FAILED, "connection refused"), others=[CACHE])
NAME = Reference.parse("registry.test/app:v1")
GET = 'failed to do request: Get "https://registry.test/v2/app/manifests/sha256:0123": '
REFUSED = "dial tcp 192.0.2.1:443: connect: connection refused"
TOKEN_REFUSED = f'{GET}failed to authorize redirect: Get "https://token.test/": {REFUSED}'
STATUS = (
    "unexpected status from HEAD request to https://{}/v2/app/manifests/a?ns=registry.test: 502 Bad Gateway"
)


class Containerd:
    """Sends the mirror a test pull's requests, and fails with `error`. Without one, it begins to download."""

    def __init__(self, error, methods=("HEAD", "GET"), **headers):
        self.error, self.methods = error, methods
        self.headers = {"user-agent": "containerd/v2.1.5", "accept": "a/b, c/d, */*"} | headers
        self.tester = PullTester(self, 21500)
        self.responses, self.discarded, self.image = [], [], None

    async def pull(self, image, secret):
        self.image, self.secret = image, secret
        for method in self.methods:
            self.responses.append(await self.send(method))
        if self.error is None:
            await trio.sleep_forever()  # for a download slot
        raise _translate_error(Exception(f'failed to pull and unpack image "{image}": {self.error}'))

    async def test(self, route, host=HOST):
        return await self.tester.pull(NAME, host, route, deadline=math.inf)

    async def is_downloading(self, _digest):
        return self.error is None

    async def send(self, method):
        path = f"/v2/app/manifests/{self.image.digest}"
        request = content_request("registry.test", "app", f"manifests/{self.image.digest}")
        reply = await self.tester.intercept(request, Request(method, path, self.headers, 0, True))
        return reply and reply_to_test(request, reply)

    async def discard(self, digest):
        await trio.testing.wait_all_tasks_blocked()
        self.discarded.append(digest)


@pytest.mark.parametrize(
    ("route", "error", "result"),
    [
        (Route.ALONE, GET + REFUSED, Result.FAILED),
        (Route.ALONE, TOKEN_REFUSED, Result.FAILED),
        (
            Route.ALONE,
            GET + "dial tcp [2001:db8::1]:443: connect: cannot assign requested address",
            Result.FAILED,
        ),
        (Route.ALONE, GET + "proxyconnect tcp: EOF", Result.FAILED),
        (Route.ALONE, GET + "unknown status code", Result.UNCLEAR),
        (
            Route.ALONE,
            GET + "dial tcp: lookup registry.test on 192.0.2.53:53: read udp a->b: i/o timeout",
            Result.FAILED,
        ),
        (Route.ALONE, GET + "dial tcp 192.0.2.1:443: i/o timeout", Result.NOT_REDIRECTED),
        (Route.ALONE, GET + "dial tcp: lookup registry.test: i/o timeout", Result.NOT_REDIRECTED),
        (Route.ALONE, GET + "remote error: tls: certificate required", Result.BAD_HANDSHAKE),
        (Route.ALONE, 'failed to do request: Get "http://127.0.0.1:21500/v2/app": EOF', Result.UNCLEAR),
        (Route.USUAL, STATUS.format("registry.test"), Result.SERVER_ERROR),
        (Route.USUAL, STATUS.format("cache.test"), Result.UNCLEAR),
        (Route.ALONE, STATUS.format("cache.test"), Result.UNCLEAR),
        (Route.USUAL, STATUS.format("127.0.0.1:21500"), Result.UNCLEAR),
        (
            Route.USUAL,
            "pulling from host cache.test failed with status code []: 502 Bad Gateway",
            Result.UNCLEAR,
        ),
        (Route.FIRST, 'not implemented: media type "manifest.v1+prettyjws"', Result.WEB_PAGE),
        (Route.USUAL, "a message of a later release", Result.UNCLEAR),
        (Route.ALONE, GET + "a message of a later release", Result.UNCLEAR),
        (Route.ALONE, GET + "dial tcp 192.0.2.1:443: a later filter: access denied", Result.UNCLEAR),
        (
            Route.USUAL,
            GET + "dial tcp 10.0.0.1:443: callscreen: blocked 10.0.0.1 port 443 (private): no",
            Result.BLOCKED,
        ),
    ],
)
async def test_only_the_hosts_own_error_counts_as_its_failure(route, error, result):
    assert await Containerd(error).test(route) is result


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (GET + REFUSED, Result.FAILED),
        (GET + "Bad Gateway", Result.FAILED),
        (TOKEN_REFUSED, Result.NOT_REDIRECTED),
    ],
)
async def test_a_redirect_that_loses_the_login_proves_only_a_failed_connection(error, result):
    assert await Containerd(error, authorization="Basic abc").test(Route.ALONE) is result


@pytest.mark.parametrize(
    "form",
    [
        "unexpected status from HEAD request to https://registry.test/v2/app/manifests/a: {}",
        "pulling from host registry.test failed with status code [manifests a]: {}",
        "failed to authorize: failed to fetch anonymous token: unexpected status: {}",
    ],
)
@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("503", Result.SERVER_ERROR),
        ("520 <none>", Result.SERVER_ERROR),
        ("502 x509: unauthorized at https://cache.test/v2/: 404 Not Found", Result.SERVER_ERROR),
        (f"500 Internal Server Error\n{'not found ' * 200}", Result.SERVER_ERROR),
        ("403 Forbidden: unexpected status: 503 Service Unavailable", Result.ANSWERED),
    ],
    ids=lambda value: str(value)[:12],
)
async def test_only_the_number_of_a_status_counts(form, text, result):
    assert await Containerd(form.format(text)).test(Route.USUAL) is result


@pytest.mark.parametrize(
    ("route", "result"), [(Route.ALONE, Result.UNKNOWN_STATUS), (Route.FIRST, Result.WEB_PAGE)]
)
async def test_a_test_pull_needs_no_download_slot(route, result, autojump_clock):
    assert await Containerd(None).test(route) is result


async def first_response(release):
    """Return what a containerd gets for the `HEAD` of a test pull, after a 503 from the only host."""
    host = FailedHost(REGISTRY, replace(HOST.failure, status=503), others=[])
    containerd = Containerd(STATUS.format("registry.test"), **{"user-agent": f"containerd/v{release}"})
    await containerd.test(Route.ALONE, host)
    return containerd.responses[0]


async def test_the_mirror_answers_the_head_itself_so_that_containerd_resolves_with_a_get():
    head = await first_response("2.4.3")

    assert (head.status, head.has_length) == (HTTPStatus.OK, False)


async def test_the_head_is_redirected_for_a_containerd_that_ignores_the_status_of_that_get():
    head = await first_response("2.1.5")

    assert head.status == HTTPStatus.TEMPORARY_REDIRECT
    assert head.headers["Location"].startswith(REGISTRY.url)


async def test_an_error_that_has_bypassed_the_mirror_may_be_from_any_host():
    containerd = Containerd(GET + REFUSED, methods=())

    assert await containerd.test(Route.ALONE) is Result.NOT_REDIRECTED


async def test_a_finished_pull_leaves_no_download_and_sends_no_late_request_on():
    containerd = Containerd(GET + REFUSED)
    await containerd.test(Route.ALONE)
    head, get = containerd.responses

    assert (head.status, head.has_length) == (HTTPStatus.OK, False)
    assert get.headers["Location"] == f"{REGISTRY.url}/app/manifests/{containerd.image.digest}"
    assert containerd.discarded == [containerd.image.digest]
    assert (await containerd.send("HEAD")).headers["Location"] == "registry-error%#test"


@pytest.mark.parametrize("accept", ["a/b, c/d, */*", "text/html, */*"], ids=["after a challenge", "download"])
async def test_a_request_that_ends_a_pull_gets_its_response_only_after_the_pull_is_gone(accept, nursery):
    """Before the cancellation, containerd 1.6 would take the 404's body for a manifest and store it."""
    containerd = Containerd(None, **{"user-agent": "containerd/1.6.20"})
    silent = replace(HOST, failure=replace(HOST.failure, is_silent=True))
    nursery.start_soon(containerd.test, Route.ALONE, silent)
    await trio.testing.wait_all_tasks_blocked()
    containerd.headers["accept"] = accept

    response = await containerd.send("GET")

    assert (response.status, containerd.discarded) == (404, [containerd.image.digest])


LOGIN = LoginIdentity("key", PullLogin("user", "password"))
BEHIND_LOGIN = FailedHost(REGISTRY, replace(HOST.failure, contact=Contact.RESPONDED, login=LOGIN), [], LOGIN)


@pytest.mark.parametrize("release", ["1.6.20", "2.4.3"])
@pytest.mark.parametrize(
    ("error", "result"),
    [
        (None, Result.ANSWERED),
        ("registry.test/app:v1: not found", Result.ANSWERED),
        ("unexpected status: 401 Unauthorized", Result.REFUSED),
        (STATUS.format("registry.test"), Result.SERVER_ERROR),
    ],
)
async def test_a_login_asks_for_the_real_name_but_pulls_a_random_digest(
    release, error, result, autojump_clock
):
    containerd = Containerd(error, **{"user-agent": f"containerd/v{release}"})

    assert await containerd.test(Route.ALONE, BEHIND_LOGIN) is result
    assert containerd.responses[-1].headers["Location"] == f"{REGISTRY.url}/app/manifests/v1"
    assert (containerd.image.tag, containerd.secret) == (None, LOGIN.secret)


@pytest.mark.parametrize(
    ("release", "others", "method"),
    [("1.6.20", [], "HEAD"), ("2.4.3", [], "HEAD"), ("2.4.3", [CACHE], "GET")],
)
async def test_a_login_asks_with_a_head_unless_containerd_would_go_on_to_another_host(
    release, others, method, autojump_clock
):
    containerd = Containerd(None, **{"user-agent": f"containerd/v{release}"})
    await containerd.test(Route.ALONE, replace(BEHIND_LOGIN, others=others))

    responses = zip(containerd.methods, containerd.responses, strict=True)
    assert next(sent for sent, response in responses if "Location" in response.headers) == method


@pytest.mark.parametrize(
    ("error", "result"), [("registry.test/app:v1: not found", Result.FAILED), (None, Result.ANSWERED)]
)
async def test_a_lost_route_counts_only_if_containerd_gets_the_404_for_the_root(
    error, result, autojump_clock
):
    containerd, host = Containerd(error), FailedHost(REGISTRY, replace(HOST.failure, status=404), [])

    assert await containerd.test(Route.ALONE, host) is result
    assert containerd.responses[-1].headers["Location"] == f"{REGISTRY.url}/"


@pytest.mark.parametrize(
    ("release", "statuses", "result"),
    [("2.4.3", [200, 307], Result.SERVER_ERROR), ("2.1.5", [], Result.NOT_REDIRECTED)],
)
async def test_a_download_is_tested_with_a_get_if_containerd_reports_its_status(release, statuses, result):
    login = LoginIdentity("pod", PullLogin("user", "password"))
    failure = ProbeResult(ProbeOutcome.FAILED, "", Contact.RESPONDED, login=login, is_download=True)
    containerd = Containerd(STATUS.format("registry.test"), **{"user-agent": f"containerd/v{release}"})

    assert await containerd.test(Route.ALONE, FailedHost(REGISTRY, failure, [], login)) is result
    assert [one.status for one in containerd.responses] == statuses


@pytest.mark.parametrize(("status", "result"), [(403, Result.ANSWERED), (429, Result.UNCLEAR)])
async def test_a_rate_limit_is_no_refusal_of_a_survey(status, result):
    host = replace(BEHIND_LOGIN, login=NO_LOGIN, is_survey=True)

    assert await Containerd(f"unexpected status: {status}").test(Route.FIRST, host) is result
