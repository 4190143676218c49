"""A pull that fails at the registry reads as it does on a node without a mirror.

`pytest -rP` shows the errors.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e.test_hesitant_registries import Bench
from e2e.test_name_resolution import result
from lab.kubelet import back_off, enable_cri, pull
from lab.registry import HOST
from lab.tokens import LOGIN

WRONG_LOGIN = ("lab", "wrong")
DOCTOR = "spegel-gossip doctor"
TOO_LONG = "x" * 64
"""A DNS label for which a lookup fails without sending a query."""

TEMPORARY = re.compile(r"(?i)timeout|bad gateway|(service|temporarily) unavailable|too many requests")
"""Words for which Airflow waits for the next attempt, instead of aborting its task."""


@pytest.fixture
def bench(shared_lab, monkeypatch, tmp_path):
    """The nodes' nameserver never responds."""
    nameserver, resolv_conf = shared_lab.registry.namespace, tmp_path / "resolv.conf"
    nameserver.close_port(53, "udp")
    resolv_conf.write_text(f"nameserver {nameserver.address}\nsearch .\noptions timeout:1 attempts:1\n")
    for node in shared_lab.nodes:
        node.namespace.files[Path("/etc/resolv.conf")] = resolv_conf
    enable_cri(shared_lab.nodes)
    with ExitStack() as stack:
        stack.callback(shared_lab.end_nodes)
        bench = Bench(shared_lab, stack, monkeypatch, tmp_path)
        shared_lab.registry.start(tokens=bench.tokens)
        yield bench


def alias(bench, host, server):
    """Make `host` another registry, with the given URL."""
    for node in (bench.puller, bench.control):
        hosts = (node.hosts / HOST / "hosts.toml").read_text().partition("\n")[2].strip()
        (node.hosts / host).mkdir(exist_ok=True)
        (node.hosts / host / "hosts.toml").write_text(f'server = "{server}"\n{hosts or "[host]"}\n')


def on_blobs(status):
    return lambda request: status if "/blobs/" in request.path else None


def on_manifests(status, method):
    return lambda request: status if request.is_manifest and request.method == method else None


def errors_of(node, cases):
    with ThreadPoolExecutor(len(cases)) as pool:
        outcomes = {case: pool.submit(pull, node, name, login) for case, (name, login, _) in cases.items()}
    return {case: outcome.result().error for case, outcome in outcomes.items()}


def matching(pattern, errors):
    return {case for case, error in errors.items() if re.search(pattern, error)}


def test_temporary_failures_read_as_temporary_and_the_first_retry_names_the_cause(bench):
    bench.start(bench.registry.url, arguments=["--resolve-policy=strict=registry"])
    fronts, pushed = [], {}

    def push(repository, fault=None, server=bench.registry.url):
        """Give each case a registry name of its own, and so its own circuit breaker."""
        if fault is not None:
            fronts.append(front := bench.front())
            front.rule, server = fault, front.url
        alias(bench, host := f"r{len(pushed)}.lab", server)
        bench.repository = repository
        pushed[name := f"{host}/{repository}:v1"] = bench.push("v1")
        return name

    private, blobless = push("team/private"), push("public/store", on_blobs(503))
    pinned = private.replace(":v1", f"@{pushed[private].root.digest}")
    expired = bench.front(bench.tls(is_expired=True))
    temporary = {
        "outage": (push("public/down", lambda _: 503), None, "503 Service Unavailable"),
        "rate limit": (push("public/limit", on_manifests(429, "HEAD")), None, "429 Too Many Requests"),
        "pull quota": (push("public/quota", on_manifests(429, "GET")), None, "429 Too Many Requests"),
        "blob store": (blobless, None, "503 Service Unavailable"),
        "private blob store": (push("team/store", on_blobs(503)), LOGIN, DOCTOR),
        "token service": (push("public/tokens"), None, "502 Bad Gateway"),
        "token service, for logins": (push("team/logins"), LOGIN, "503 Service Unavailable"),
        "silent DNS": (push("public/dns", server="https://registry.test"), None, "timeout"),
    }
    permanent = {
        "no pull secret": (private, None, "pull access denied"),
        "no pull secret, by digest": (pinned, None, "pull access denied"),
        "wrong password": (push("team/other"), WRONG_LOGIN, "401 Unauthorized"),
        "no such private tag": (f"{private}-missing", LOGIN, ": not found$"),
        "no such public tag": (f"{blobless}-missing", None, ": not found$"),
        "no such host": (push("public/host", server=f"https://{TOO_LONG}.invalid"), None, "no such host"),
        "certificate": (push("public/tls", server=expired.url), None, "certificate"),
    }
    unprobed = {"no pull secret, no probes": (push("team/strict"), None, f"pull access denied|{DOCTOR}")}
    cases = temporary | permanent | unprobed
    bench.tokens.rule = lambda *asked: {("public/tokens", False): 502, ("team/logins", True): 503}.get(asked)

    first = errors_of(bench.puller, cases)
    with ThreadPoolExecutor() as pool:
        pool.submit(back_off)
        control = errors_of(bench.control, cases)
    retry = errors_of(bench.puller, cases)

    for case in cases:
        print(case, control[case], first[case], retry[case], sep="\n  ")  # noqa: T201
    for errors in (control, first, retry):
        assert all(errors.values())
        assert matching("not found", errors) == {"no such private tag", "no such public tag"}
        assert matching(TEMPORARY, errors) >= temporary.keys()
        assert not matching("denied", errors) & temporary.keys()
    assert not (matching(TEMPORARY, control) | matching(TEMPORARY, retry)) & permanent.keys()
    assert [case for case, (*_, cause) in cases.items() if not re.search(cause, retry[case])] == []
    for front in fronts:
        front.rule = lambda _request: None
    assert pull(bench.puller, pinned, LOGIN) == pull(bench.puller, private, LOGIN) == result(pushed[private])
    assert pull(bench.puller, blobless) == result(pushed[blobless])
