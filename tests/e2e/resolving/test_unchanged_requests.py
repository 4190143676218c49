"""Pulls whose requests are exactly those with no mirror: healthy ones, and those that bypass it.

tests/twin compares the failed pulls that pass the mirror.
"""

import re
import shutil
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from e2e.resolving.scenes import Bench, result
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.stock_registry import SYSTEM_CAS
from lab.tokens import LOGIN

WRONG_LOGIN = ("lab", "wrong")


def basic_challenge(_request):
    return 401, {"WWW-Authenticate": 'Basic realm="lab"'}


@pytest.fixture(scope="module")
def bench(shared_lab, tmp_path_factory):
    with ExitStack() as stack:
        stack.callback(shared_lab.end_nodes)
        bench = Bench(shared_lab, stack, None, tmp_path_factory.mktemp("bench"))
        authority = bench.authority.issue("any", "127.0.0.1").authority
        for node in (bench.puller, bench.control):
            node.namespace.files |= {SYSTEM_CAS: authority}
            shutil.rmtree(node.hosts)
            node.hosts.mkdir()
        enable_cri([bench.puller, bench.control])
        shared_lab.registry.start(tokens=bench.tokens)
        bench.puller.writes_hosts = True
        shared_lab.start_nodes(nodes=[bench.puller])
        yield bench


@dataclass(frozen=True)
class Attempt:
    error: str
    requests: int
    logins: int


def attempt(bench, node, front, name, login):
    token_requests = Counter()
    bench.tokens.rule = lambda _repository, has_login: token_requests.update([has_login])
    front.requests.clear()
    error = pull(node, name, login).error
    requests = [one for one in front.requests if one.headers["User-Agent"].startswith("containerd/")]
    passwords = sum(one.headers.get("Authorization", "").startswith("Basic") for one in requests)
    return Attempt(error, len(requests), token_requests[True] + passwords)


def fails_alike(bench, front, name):
    alone, mirrored = (
        attempt(bench, node, front, name, WRONG_LOGIN) for node in (bench.control, bench.puller)
    )
    return "401" in alone.error and mirrored == alone


def prepare(bench):
    """Return a registry, a new image in it, and the image's name."""
    front, image = bench.front(bench.tls()), bench.push("v1")
    return front, image, f"{front.url.removeprefix('https://')}/{bench.repository}:v1"


def write_hosts(bench, name, text):
    """Give an image's registry a hosts.toml on the node with the mirror, atomically, and return the file."""
    (folder := bench.puller.directory / "new-hosts").mkdir()
    (folder / "hosts.toml").write_text(text)
    return folder.rename(bench.puller.hosts / name.partition("/")[0]) / "hosts.toml"


@pytest.mark.parametrize("omitted", ["", "Docker-Content-Digest"], ids=["usual", "no digest"])
def test_a_healthy_pull_sends_the_registry_the_same_requests(bench, omitted):
    front, image, name = prepare(bench)
    front.omitted_header = omitted

    alone, mirrored = (attempt(bench, node, front, name, LOGIN) for node in (bench.control, bench.puller))

    assert mirrored == alone
    assert pull(bench.puller, name, LOGIN) == result(image)


def test_an_entry_with_only_pull_leaves_the_errors_of_tags_alone(bench):
    front, _, name = prepare(bench)
    front.rule = basic_challenge
    entry = f'[host."http://127.0.0.1:{MIRROR_PORT}"]\ncapabilities = ["pull"]\n'
    write_hosts(bench, name, f'server = "{front.url}"\nskip_verify = true\n{entry}')

    assert fails_alike(bench, front, name)


def test_a_pause_takes_the_mirror_out_of_the_path(bench):
    node = bench.puller
    front, image, name = prepare(bench)
    file = node.hosts / "_default" / "hosts.toml"

    def settings():
        """The restarted mirror has a new key, which also changes the checksum in the marker."""
        return file.exists() and re.sub(r"(?s)# >>>[^\n]*|BEGIN.*END CERTIFICATE", "", file.read_text())

    written = settings()
    assert written

    node.cli("pause")
    try:
        wait_until(lambda: not file.parent.exists(), what="the mirror to leave hosts.toml")
        assert fails_alike(bench, front, name)
        assert pull(node, name, LOGIN) == result(image)
        node.restart()
        node.wait_ready()
        assert not file.parent.exists()
        _, image, name = prepare(bench)
        assert pull(node, name, LOGIN) == result(image)
    finally:
        node.cli("resume")

    wait_until(lambda: settings() == written, what="the mirror's entry")
    assert [one for one in node.admin("/findings")["findings"] if one["level"] == "fail"] == []


def test_a_firewall_that_drops_connections_takes_the_mirror_out_of_the_path(bench):
    node, file = bench.puller, bench.puller.hosts / "_default" / "hosts.toml"

    for action, is_listed in [("-I", False), ("-D", True)]:
        node.namespace.run(
            "iptables", action, "INPUT", "-p", "tcp", "--dport", str(MIRROR_PORT), "-j", "DROP"
        )

        wait_until(lambda wanted=is_listed: file.exists() == wanted, what="the entry")
        assert ("in this node's firewall" in str(node.admin("/findings"))) != is_listed
