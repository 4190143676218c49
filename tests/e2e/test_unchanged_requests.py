"""A pull that fails at the registry reads as it does on a node without a mirror.

Each case has an HTTPS registry of its own, and the mirror writes the only hosts.toml for it. `pytest -rP`
shows the errors and the numbers of requests.
"""

import re
import shutil
import socket
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import dns.message
import pytest

from e2e.test_hesitant_registries import Bench
from e2e.test_name_resolution import result
from lab.containerd import BOTH
from lab.kubelet import enable_cri, pull
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.stock_registry import SYSTEM_CAS
from lab.tokens import LOGIN

CONTAINERD_VERSIONS = BOTH
WRONG_LOGIN = ("lab", "wrong")


def on(method, route, verdict):
    return lambda request: verdict if request.method == method and f"/{route}/" in request.path else None


def basic_challenge(_request):
    return 401, {"WWW-Authenticate": 'Basic realm="lab"'}


@dataclass(frozen=True)
class Case:
    cause: str
    rule: Callable = lambda _request: None
    login: tuple | None = LOGIN
    token_status: int | None = None
    host: str | None = None
    is_expired: bool = False
    is_closed: bool = False

    extra_logins: int = 0
    """How many more logins the registry may refuse than with no mirror."""


CASES = {
    "no secret": Case("pull access denied", login=None),
    "wrong secret": Case("401 Unauthorized", login=WRONG_LOGIN),
    "no secret, Basic": Case("no basic auth credentials|401", basic_challenge, login=None),
    "wrong secret, Basic": Case("401 Unauthorized", basic_challenge, WRONG_LOGIN, extra_logins=2),
    "token service": Case("502 Bad Gateway", token_status=502),
    "mistyped name": Case(": not found$", lambda _request: 404),
    "mistyped host": Case("no such host", host="mistyped.invalid"),
    "refused connection": Case("connection refused", is_closed=True),
    "certificate": Case("certificate has expired", is_expired=True),
    "forbidden": Case("403 Forbidden", lambda _request: 403),
    "rate limit": Case("429 Too Many Requests", lambda _request: 429),
    "outage": Case("503 Service Unavailable", lambda _request: 503),
    "pull quota": Case("429 Too Many Requests", on("GET", "manifests", 429)),
    "deleted blob": Case("not found", on("GET", "blobs", 404)),
    "forbidden blob": Case("403 Forbidden", on("GET", "blobs", 403)),
    "blob store": Case("503 Service Unavailable", on("GET", "blobs", 503)),
}


@contextmanager
def nameserver_without_names(namespace):
    def serve():
        with suppress(OSError):
            while (received := server.recvfrom(512))[0]:
                response = dns.message.make_response(dns.message.from_wire(received[0]))
                response.set_rcode(dns.rcode.NXDOMAIN)
                server.sendto(response.to_wire(), received[1])

    with namespace.datagram_socket() as server:
        server.bind(("127.0.0.1", 53))
        threading.Thread(target=serve, daemon=True).start()
        yield
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def bench(shared_lab, tmp_path_factory):
    with ExitStack() as stack:
        stack.callback(shared_lab.end_nodes)
        bench = Bench(shared_lab, stack, None, tmp_path_factory.mktemp("bench"))
        (resolv_conf := bench.directory / "resolv.conf").write_text("nameserver 127.0.0.1\nsearch .\n")
        authority = bench.authority.issue("any", "127.0.0.1").authority
        for node in (bench.puller, bench.control):
            node.namespace.files |= {Path("/etc/resolv.conf"): resolv_conf, SYSTEM_CAS: authority}
            stack.enter_context(nameserver_without_names(node.namespace))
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


def attempt(bench, node, front, name, case):
    token_requests = Counter()
    bench.tokens.rule = lambda _repository, has_login: token_requests.update([has_login]) or case.token_status
    front.requests.clear()
    error = pull(node, name, case.login).error
    requests = [one for one in front.requests if one.headers["User-Agent"].startswith("containerd/")]
    passwords = sum(one.headers.get("Authorization", "").startswith("Basic") for one in requests)
    return Attempt(re.sub(r"current time \S+", "", error), len(requests), token_requests[True] + passwords)


def prepare(bench, case, *, by_digest=False):
    """Return a registry that behaves as the case says, a new image in it, and the image's name."""
    front, image = bench.front(bench.tls(is_expired=case.is_expired)), bench.push("v1")
    front.rule = case.rule
    if case.is_closed:
        front.close()
    host = case.host or front.url.removeprefix("https://")
    return front, image, f"{host}/{bench.repository}" + (f"@{image.root.digest}" if by_digest else ":v1")


def write_hosts(bench, name, text):
    """Give an image's registry a hosts.toml on the node with the mirror, atomically, and return the file."""
    (folder := bench.puller.directory / "new-hosts").mkdir()
    (folder / "hosts.toml").write_text(text)
    return folder.rename(bench.puller.hosts / name.partition("/")[0]) / "hosts.toml"


def without_redirect(bench, front, error):
    """Remove the two traces that a redirect leaves in containerd's errors."""
    if bench.lab.build.version.startswith("1."):  # A download's error has the URL that was asked first.
        error = re.sub(rf"http://127.0.0.1:{MIRROR_PORT}(\S+)\?ns=[^\s:]+", rf"{front.url}\1", error)
    return re.sub(r'failed to do request: Head "\S+": (failed to authorize) redirect', r"\1", error)


@pytest.mark.parametrize("by_digest", [False, True], ids=["tag", "digest"])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_each_attempt_fails_as_without_the_mirror(bench, case, by_digest):
    front, image, name = prepare(bench, case, by_digest=by_digest)

    for _ in range(2):
        for node in (bench.control, bench.puller):  # A leftover manifest would save one node some requests.
            if (manifest := node.containerd.blob_path(image.root.digest)).exists():
                node.containerd.collect_garbage()
            assert not manifest.exists()

        alone, mirrored = (attempt(bench, node, front, name, case) for node in (bench.control, bench.puller))

        print(alone, mirrored, sep="\n")  # noqa: T201
        assert re.search(case.cause, alone.error)
        assert without_redirect(bench, front, mirrored.error) == alone.error
        assert mirrored.logins <= alone.logins + case.extra_logins
        assert mirrored.requests <= 2 * alone.requests


@pytest.mark.parametrize("omitted", ["", "Docker-Content-Digest"], ids=["usual", "no digest"])
def test_a_healthy_pull_sends_the_registry_the_same_requests(bench, omitted):
    front, image, name = prepare(bench, case := Case(""))
    front.omitted_header = omitted

    alone, mirrored = (attempt(bench, node, front, name, case) for node in (bench.control, bench.puller))

    assert mirrored == alone
    assert pull(bench.puller, name, LOGIN) == result(image)


def test_a_host_with_settings_of_its_own_gets_no_request_without_them(bench):
    front, image, name = prepare(bench, case := Case(""))
    file = write_hosts(bench, name, f'server = "{front.url}"\n[header]\nx-team = "a"\n[host]\n')
    wait_until(lambda: str(MIRROR_PORT) in file.read_text(), what="the mirror's entry")

    assert re.search("pull access denied|valid pull secret", pull(bench.puller, name).error)
    assert not attempt(bench, bench.puller, front, name, case).error
    assert {one.headers["x-team"] for one in front.requests} == {"a"}
    assert pull(bench.puller, name, LOGIN) == result(image)


def test_an_entry_with_only_pull_leaves_the_errors_of_tags_alone(bench):
    front, _, name = prepare(bench, case := CASES["wrong secret, Basic"])
    entry = f'[host."http://127.0.0.1:{MIRROR_PORT}"]\ncapabilities = ["pull"]\n'
    write_hosts(bench, name, f'server = "{front.url}"\nskip_verify = true\n{entry}')

    assert attempt(bench, bench.puller, front, name, case) == attempt(bench, bench.control, front, name, case)


def test_a_pause_takes_the_mirror_out_of_the_path(bench):
    node, case = bench.puller, CASES["wrong secret"]
    front, image, name = prepare(bench, case)
    written = (file := node.hosts / "_default" / "hosts.toml").read_bytes()

    node.cli("pause")
    try:
        wait_until(lambda: not file.parent.exists(), what="the mirror to leave hosts.toml")
        assert attempt(bench, node, front, name, case) == attempt(bench, bench.control, front, name, case)
        assert pull(node, name, LOGIN) == result(image)
        node.restart()
        node.wait_ready()
        assert not file.parent.exists()
        _, image, name = prepare(bench, case)
        assert pull(node, name, LOGIN) == result(image)
    finally:
        node.cli("resume")

    wait_until(lambda: file.exists() and file.read_bytes() == written, what="the mirror's entry")
    assert [one for one in node.admin("/findings")["findings"] if one["level"] == "fail"] == []


def test_a_firewall_that_drops_connections_takes_the_mirror_out_of_the_path(bench):
    node, file = bench.puller, bench.puller.hosts / "_default" / "hosts.toml"

    for action, is_listed in [("-I", False), ("-D", True)]:
        node.namespace.run(
            "iptables", action, "INPUT", "-p", "tcp", "--dport", str(MIRROR_PORT), "-j", "DROP"
        )

        wait_until(lambda wanted=is_listed: file.exists() == wanted, what="the entry")
        assert ("in this node's firewall" in str(node.admin("/findings"))) != is_listed
