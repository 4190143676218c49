"""What the direct test gives containerd, and when it sends nothing."""

import math
import os
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult
from spegel_gossip.resolving.testpull.cri_headers import HEADERS_WAIT, CriHeaders, for_every_host
from spegel_gossip.resolving.testpull.direct import TEST_HEADER, DirectTester
from spegel_gossip.resolving.testpull.results import FailedHost, Result

NAME = Reference.parse("registry.test/app:v1")
CACHE = RegistryEndpoint(
    "https://cache.test/v2/hub", client_files=(("/client.pem", ""),), headers=(("x-key", 'a "é"\\'),)
)
FAILURE = ProbeResult(ProbeOutcome.FAILED, "", Contact.RESPONDED)
UNAVAILABLE = "unexpected status from HEAD request to https://cache.test/v2/hub/app/manifests/v1: 503"


def read_hosts(directory):
    file = Path(directory, "_default", "hosts.toml")
    assert file.stat().st_mode & 0o077 == 0
    return tomllib.loads(file.read_text())


class Containerd:
    def __init__(self, *, sees_files=True, error=UNAVAILABLE):
        self.sees_files, self.error, self.sent = sees_files, error, []

    async def resolve(self, name, query):
        settings = read_hosts(query.hosts_dir) if self.sees_files else {}
        if settings.get("capabilities") == ["push"]:
            raise PullFailedError(PullProblem.FAILED, "no resolve hosts: not found")
        if name == NAME:
            self.sent.append(
                (settings, {key: value for key, value in query.headers.items() if key != TEST_HEADER})
            )
        if self.error is None:
            await trio.sleep_forever()
        raise PullFailedError(PullProblem.FAILED, self.error)


async def node_headers(_name):
    return {"x-team": "a"}


async def run_test(containerd, state_dir, *, headers=node_headers, deadline=math.inf, **host):
    tester = DirectTester(containerd, state_dir, headers)
    return await tester.pull(NAME, FailedHost(CACHE, FAILURE, (), **host), deadline=deadline)


async def test_containerd_gets_the_hosts_settings_and_no_file_stays(tmp_path):
    containerd = Containerd()

    assert await run_test(containerd, tmp_path) is Result.SERVER_ERROR

    ((settings, headers),) = containerd.sent
    assert (settings["server"], settings["client"]) == (CACHE.url, [["/client.pem", ""]])
    assert (settings["header"], headers) == ({"X-Key": ['a "é"\\']}, {"x-team": "a"})
    assert os.listdir(tmp_path / "trust") == []  # noqa: PTH208


async def test_a_cancelled_test_leaves_no_file(tmp_path):
    containerd = Containerd(error=None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_test, containerd, tmp_path)
        while not containerd.sent:  # noqa: ASYNC110
            await trio.sleep(0.001)
        nursery.cancel_scope.cancel()

    assert os.listdir(tmp_path / "trust") == []  # noqa: PTH208


async def test_a_survey_has_no_header_and_no_certificate(tmp_path):
    await run_test(containerd := Containerd(), tmp_path, is_survey=True)

    ((settings, headers),) = containerd.sent
    assert (settings.keys() & {"header", "client"}, headers) == (set(), {})


async def unknown_headers(_name):
    return None


@pytest.mark.parametrize("obstacle", ["hidden file", "no state directory", "unknown headers"])
async def test_no_request_is_sent_unless_it_would_be_exact(tmp_path, obstacle):
    containerd = Containerd(sees_files=obstacle != "hidden file")
    state_dir = tmp_path / "missing" if obstacle == "no state directory" else tmp_path
    headers = unknown_headers if obstacle == "unknown headers" else node_headers

    assert await run_test(containerd, state_dir, headers=headers) is Result.NOT_REDIRECTED
    assert containerd.sent == []


async def test_a_delay_before_the_request_is_not_the_hosts(tmp_path, autojump_clock):
    async def never(_name):
        await trio.sleep_forever()

    result = await run_test(Containerd(), tmp_path, headers=never, deadline=8)

    assert result is Result.UNCLEAR


def test_only_the_headers_of_the_mirrors_entry_are_left_out():
    sent = {"host": "127.0.0.1", "cookie": "a=1, b=2, spegel-gossip=1", "x-team": "a, b", "x-own": "1"}

    headers = for_every_host(sent, [("cookie", "spegel-gossip=1"), ("x-own", "1"), ("user-agent", "c")])

    assert headers == {"cookie": "a=1; b=2", "x-team": "a, b"}


def cri_headers(socket, first_request):
    socket.touch()
    path = SimpleNamespace(
        containerd_address=socket,
        hosts=lambda _: SimpleNamespace(has_mirror=True, mirror_headers=()),
        daemon_version=lambda: "2.4.4",
    )
    return CriHeaders(path, SimpleNamespace(first_request=first_request))


async def test_cri_is_asked_once_for_each_start_of_containerd(tmp_path):
    teams = iter("ab")

    async def first_request(_name):
        return Request("HEAD", "/", {"x-team": next(teams), "user-agent": "containerd/2.4.4"}, 0, True)

    headers = cri_headers(socket := tmp_path / "socket", first_request)

    assert [await headers.of(NAME), await headers.of(NAME)] == [{"x-team": "a"}] * 2
    os.utime(socket, (0, 0))
    assert await headers.of(NAME) == {"x-team": "b"}


async def test_a_silent_host_before_the_mirror_costs_its_registry_one_wait_and_others_none(
    tmp_path, virtual_time, nursery
):
    silent, answers = replace(NAME, registry="silent.test"), []

    async def first_request(name):
        if name == silent:
            await trio.sleep_forever()
        return Request("HEAD", "/", {"x-team": "a"}, 0, True)

    async def ask(name):
        answers.append(await headers.of(name))

    headers = cri_headers(tmp_path / "socket", first_request)
    for _ in range(3):
        nursery.start_soon(ask, silent)
    await trio.sleep(HEADERS_WAIT + 1)
    assert len(answers) == 3
    assert not any(answers)

    nursery.start_soon(ask, silent)
    await trio.sleep(1)
    await ask(NAME)
    assert answers[3:] == [{"x-team": "a"}]
