"""What the twin test cannot draw: other releases' errors, a `dial_timeout`, and CRI without the mirror."""

import pytest

from spegel_gossip.endpoint.resolve.probe import ProbeOutcome, ProbeResult
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.request import parse_request_untrusted
from spegel_gossip.pullpath.testpull import FailedHost, PullTester, Result, Route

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
    """Sends the mirror a test pull's requests, and then fails."""

    def __init__(self, error, methods=("HEAD", "GET"), **headers):
        self.error, self.methods = error, methods
        self.headers = {"user-agent": "containerd/v2.1.5", "accept": "a/b, c/d, */*"} | headers
        self.tester = PullTester(self, self.discard, 29500)
        self.responses, self.discarded, self.image = [], [], None

    async def pull(self, image):
        self.image = image
        for method in self.methods:
            self.responses.append(await self.send(method))
        raise PullFailedError(PullProblem.FAILED, f'failed to pull "{image}": {self.error}')

    async def send(self, method):
        path = f"/v2/app/manifests/{self.image.digest}"
        request = parse_request_untrusted(path, "registry.test", default_registry="docker.io")
        return await self.tester.intercept(request, Request(method, path, self.headers, 0, True))

    async def discard(self, digest):
        self.discarded.append(digest)


@pytest.mark.parametrize(
    ("route", "error", "result"),
    [
        (Route.ALONE, GET + REFUSED, Result.FAILED),
        (Route.ALONE, TOKEN_REFUSED, Result.FAILED),
        (
            Route.ALONE,
            GET + "dial tcp: lookup registry.test on 192.0.2.53:53: read udp: i/o timeout",
            Result.FAILED,
        ),
        (Route.ALONE, GET + "dial tcp 192.0.2.1:443: i/o timeout", Result.NOT_REDIRECTED),
        (Route.ALONE, GET + "dial tcp: lookup registry.test: i/o timeout", Result.NOT_REDIRECTED),
        (Route.ALONE, GET + "remote error: tls: certificate required", Result.BAD_HANDSHAKE),
        (Route.ALONE, 'failed to do request: Get "http://127.0.0.1:29500/v2/app": EOF', Result.UNCLEAR),
        (Route.USUAL, STATUS.format("registry.test"), Result.FAILED),
        (Route.USUAL, STATUS.format("cache.test"), Result.UNCLEAR),
        (
            Route.USUAL,
            "pulling from host cache.test failed with status code []: 502 Bad Gateway",
            Result.UNCLEAR,
        ),
        (Route.USUAL, "a message of a later release", Result.UNKNOWN_STATUS),
    ],
)
async def test_only_the_hosts_own_error_counts_as_its_failure(route, error, result):
    assert await Containerd(error).tester.pull(NAME, HOST, route) is result


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (GET + REFUSED, Result.FAILED),
        (GET + "Bad Gateway", Result.FAILED),
        (TOKEN_REFUSED, Result.NOT_REDIRECTED),
    ],
)
async def test_a_redirect_that_loses_the_login_proves_only_a_failed_connection(error, result):
    assert await Containerd(error, authorization="Basic abc").tester.pull(NAME, HOST, Route.ALONE) is result


async def test_an_error_that_has_bypassed_the_mirror_may_be_from_any_host():
    containerd = Containerd(GET + REFUSED, methods=())

    assert await containerd.tester.pull(NAME, HOST, Route.ALONE) is Result.NOT_REDIRECTED


async def test_a_finished_pull_leaves_no_download_and_sends_no_late_request_on():
    containerd = Containerd(GET + REFUSED)
    await containerd.tester.pull(NAME, HOST, Route.ALONE)
    head, get = containerd.responses

    assert (head.status, head.has_length) == (200, False)
    assert get.headers["Location"] == f"{REGISTRY.url}/app/manifests/{containerd.image.digest}"
    assert containerd.discarded == [containerd.image.digest]
    assert (await containerd.send("HEAD")).headers["Location"] == "registry-error:test"
