"""An error of containerd that the mirror does not know is evidence of nothing.

The cluster resolves a name only after a failing opinion, a failing probe with a login, or an opinion of None,
which leaves the proof to the probes. It takes an image for public only after a survey has found it.
"""

from types import SimpleNamespace
from unittest import mock

import grpc
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from fakes.content_requests import content_request
from spegel_gossip.diagnostics.doctor.certificates import is_trusted_by_containerd
from spegel_gossip.interfaces.pulling import PlainReply, PullLogin, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.login import NO_LOGIN, LoginIdentity
from spegel_gossip.probes.results import Contact, Opinion, ProbeOutcome, ProbeResult, ResolveStep
from spegel_gossip.resolving.testpull.direct import DirectTester
from spegel_gossip.resolving.testpull.second_opinion import ContainerdOpinion
from spegel_gossip.resolving.testpull.through_cri import PullTester
from spegel_gossip.stores.containerd.error_chain import Cause, read_error
from spegel_gossip.stores.containerd.puller import _translate_error

NAME = Reference.parse("registry.test/app:v1")
REGISTRY = RegistryEndpoint("https://registry.test/v2")
CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)
SECRET = LoginIdentity("pod", PullLogin("user", "s3cret"))
URL = "https://registry.test/v2/app/manifests/v1"

PULL = (f'failed to pull and unpack image "{NAME}"', "failed to resolve image")
REQUEST = ("failed to do request", f'Head "{URL}"')
AT_TOKEN = ("failed to authorize", "failed to fetch anonymous token")
KNOWN = [
    (*PULL, *REQUEST, "dial tcp 192.0.2.1:443", "connect", "connection refused"),
    (*PULL, *REQUEST, "dial tcp", "lookup registry.test", "no such host"),
    (*PULL, *REQUEST, "EOF"),
    (*PULL, *REQUEST, "Bad Gateway"),
    (*PULL, *REQUEST, "net/http: timeout awaiting response headers"),
    (*PULL, *AT_TOKEN, f'Get "{URL}"', "EOF"),
    (*PULL, *AT_TOKEN, "unexpected status: 500 Internal Server Error"),
    (*PULL, f"unexpected status from HEAD request to {URL}: 503 Service Unavailable"),
    (*PULL, f"unexpected status from HEAD request to {URL}: 403 Forbidden"),
    (*PULL, f"{NAME}: not found"),
    (*PULL, "authorization failed: no basic auth credentials"),
]
WORDS = "later filter plugin quota access denied unauthorized not found timeout refused 503 401 blocked"

phrases = st.lists(st.sampled_from(WORDS.split()), min_size=1, max_size=4).map(" ".join)


@st.composite
def unknown_errors(draw):
    """Return a known error with a new link, a link in other words, or another ending."""
    links = list(draw(st.sampled_from(KNOWN)))
    at = draw(st.integers(0, len(links) - 1))
    end = draw(st.sampled_from([at, at + 1, len(links)]))
    links[at:end] = [f"new {draw(phrases)}"]
    return ": ".join(links)


@grpc.Call.register
class CallError(grpc.RpcError):
    def code(self):
        return self.args[0]

    def details(self):
        return self.args[1]


class Containerd:
    """Fails each test pull with one error, on every route."""

    def __init__(self, error, release):
        self._error, self._agent = error, f"containerd/v{release}"
        self.tester = PullTester(self, 21500)

    async def pull(self, image, _login=None):
        headers = {"user-agent": self._agent, "accept": "a/b, c/d, */*"}
        request = content_request(image.registry, image.repository, f"manifests/{image.digest}")
        for method in ("HEAD", "GET"):
            reply = await self.tester.intercept(request, Request(method, "/", headers, 0, True))
            if reply is not PlainReply.FOUND:
                break
        raise _translate_error(self._error)

    async def resolve(self, _image, query):
        if query.reference.startswith("127.0.0.1:0/"):  # the check of the test's hosts.toml
            raise _translate_error(Exception("failed to resolve image: no resolve hosts: not found"))
        raise _translate_error(self._error)

    async def is_downloading(self, _digest):
        return False

    async def discard(self, _digest):
        pass


def opinion_of(containerd, state_dir, *, release, may_redirect, hosts, own):
    async def is_redirect_allowed(*_):
        return may_redirect

    async def host_key(_name, _ask_cri):
        return ""

    async def own_login(_registry):
        return own

    async def cri_headers(_name):
        return {}

    path = SimpleNamespace(
        is_network_hidden=lambda: True,
        is_running=lambda: True,
        hosts=lambda _: SimpleNamespace(endpoints=hosts, mirror_has_dial_timeout=False),
        is_redirect_allowed=is_redirect_allowed,
        has_transfer_service=lambda: not release.startswith("1."),
    )
    return ContainerdOpinion(
        path,
        containerd.tester,
        DirectTester(containerd, state_dir, cri_headers),
        SimpleNamespace(of=own_login, host_key=host_key),
    )


nodes = st.fixed_dictionaries(
    {
        "release": st.sampled_from(["1.6.20", "2.0.15", "2.2.10", "2.4.4"]),
        "may_redirect": st.booleans(),
        "hosts": st.sampled_from([[REGISTRY], [CACHE, REGISTRY]]),
        "own": st.sampled_from([NO_LOGIN, LoginIdentity("own", is_own=True)]),
    }
)
failures = st.builds(
    ProbeResult,
    st.just(ProbeOutcome.FAILED),
    st.just("down"),
    st.sampled_from([Contact.NONE, Contact.CONNECTED, Contact.RESPONDED]),
    endpoint=st.just(REGISTRY),
    step=st.sampled_from(ResolveStep),
    status=st.sampled_from([0, 404, 503]),
    is_silent=st.just(False),
)


@pytest.fixture(scope="module")
def state_dir(tmp_path_factory):
    return tmp_path_factory.mktemp("state")


def test_the_errors_from_which_the_others_are_made_are_known_and_prove_an_outage(state_dir):
    assert Cause.UNKNOWN not in {read_error(": ".join(links)).cause for links in KNOWN}
    containerd = Containerd(CallError(grpc.StatusCode.UNKNOWN, ": ".join(KNOWN[0])), "2.4.4")
    opinion = opinion_of(
        containerd, state_dir, release="2.4.4", may_redirect=False, hosts=[REGISTRY], own=NO_LOGIN
    )

    failure = ProbeResult(ProbeOutcome.FAILED, "down", endpoint=REGISTRY)
    assert trio.run(opinion.ask, NAME, failure) is Opinion.NO_RESPONSE


@given(unknown_errors(), st.sampled_from(grpc.StatusCode), nodes, failures)
def test_an_unknown_error_proves_no_outage_no_refusal_and_no_public_image(
    state_dir, text, code, node, failure
):
    error = CallError(code, text)
    containerd = Containerd(error, node["release"])
    opinion = opinion_of(containerd, state_dir, **node)

    async def check():
        assert await opinion.ask(NAME, failure) in {Opinion.UNSURE, Opinion.GOT_FURTHER}
        with_login = ProbeResult(ProbeOutcome.FAILED, "down", endpoint=REGISTRY, login=SECRET)
        assert not (await opinion.probe(NAME, with_login, lambda _: None)).outcome.is_failure
        survey = await opinion.ask_as_guest(pinned(NAME, Digest.of(b"image")), failure)
        assert survey.outcome not in {ProbeOutcome.FOUND, ProbeOutcome.DENIED}
        assert not await opinion.pull_again(pinned(NAME, Digest.of(b"image")), SECRET)
        assert await is_trusted_by_containerd(containerd, NAME) is None

    trio.run(check)
    refusals = {PullProblem.UNAUTHORISED, PullProblem.UNKNOWN_IMAGE, PullProblem.UNSUPPORTED}
    assert _translate_error(error).problem not in refusals


def test_a_probe_that_fails_only_for_the_real_name_proves_nothing_by_itself(state_dir):
    class Gateway(Containerd):
        async def resolve(self, image, query):
            if query.reference == str(NAME):
                return await super().resolve(image, query)
            raise _translate_error(Exception(f"failed to resolve image: {query.reference}: not found"))

    async def probe(_prober, name):
        outcome = ProbeOutcome.FAILED if name == NAME else ProbeOutcome.NOT_FOUND
        return ProbeResult(outcome, "", Contact.RESPONDED, endpoint=REGISTRY, status=503)

    containerd = Gateway(CallError(grpc.StatusCode.UNKNOWN, "a message of a later release"), "2.4.4")
    node = {"release": "2.4.4", "may_redirect": False, "hosts": [REGISTRY], "own": NO_LOGIN}
    opinion = opinion_of(containerd, state_dir, **node)

    with mock.patch.object(RegistryProber, "probe", probe):
        assert trio.run(opinion.ask, NAME, trio.run(probe, None, NAME)) is Opinion.UNSURE
