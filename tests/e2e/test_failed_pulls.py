"""A pull that fails at the registry names the cause by the kubelet's first retry.

`pytest -rP` shows the errors.
"""

import re
import time
from contextlib import ExitStack

import pytest

from e2e.test_hesitant_registries import Bench
from e2e.test_name_resolution import result
from lab.kubelet import back_off, enable_cri, pull
from lab.registry import HOST
from lab.tokens import LOGIN

WRONG_LOGIN = ("lab", "wrong")
DOCTOR = "registry failed too.*spegel-gossip doctor"
TOO_LONG = "x" * 64
"""A DNS label for which a lookup fails without sending a query."""

ERROR_DELAY = 0.5
"""Seconds before a download's error. The mirror probes only after a download that it had time to see."""


@pytest.fixture
def bench(shared_lab, monkeypatch, tmp_path):
    enable_cri(shared_lab.nodes)
    with ExitStack() as stack:
        stack.callback(shared_lab.end_nodes)
        bench = Bench(shared_lab, stack, monkeypatch, tmp_path)
        shared_lab.registry.start(tokens=bench.tokens)
        yield bench


def alias(bench, host, server):
    """Make `host` another registry on the puller, with the given URL."""
    text = (bench.puller.hosts / HOST / "hosts.toml").read_text().partition("\n")[2]
    (bench.puller.hosts / host).mkdir(exist_ok=True)
    (bench.puller.hosts / host / "hosts.toml").write_text(f'server = "{server}"\n{text}')
    return f"{host}/app:v1"


def test_the_first_retry_names_the_cause_and_a_later_one_succeeds(bench):
    front, faults = bench.front(), {}
    bench.start(front.url, arguments=["--resolve-policy=strict=registry"])

    def push(repository, fault=None):
        bench.repository = repository
        if fault is not None:
            faults[repository] = fault
        return bench.push("v1"), bench.name("v1")

    def apply_faults(request):
        return next((fault(request) for name, fault in faults.items() if f"/{name}/" in request.path), None)

    def delayed(status):
        time.sleep(ERROR_DELAY)  # noqa: TID251 - on a thread of the front
        return status

    def on_blobs(status):
        return lambda request: delayed(status) if "/blobs/" in request.path else None

    def on_manifests(status, method):
        respond = delayed if method == "GET" else int
        return lambda request: respond(status) if request.is_manifest and request.method == method else None

    private, private_name = push("team/private")
    pinned_name, missing_name = bench.name(private.root.digest), bench.name("missing")
    blobless, blobless_name = push("public/store", on_blobs(503))
    expired = bench.front(bench.tls(is_expired=True))
    cases = {
        "no pull secret": (private_name, None, "pull access denied"),
        "no pull secret, by digest": (pinned_name, None, "pull access denied"),
        "wrong password": (push("team/other")[1], WRONG_LOGIN, "pull access denied|401"),
        "no pull secret, no probes": (push("team/strict")[1], None, f"pull access denied|{DOCTOR}"),
        "no such private tag": (missing_name, LOGIN, ": not found$"),
        "no such public tag": (f"{HOST}/public/store:missing", None, ": not found$"),
        "rate limit": (push("public/limit", on_manifests(429, "HEAD"))[1], None, "429"),
        "pull quota": (push("public/quota", on_manifests(429, "GET"))[1], None, "HTTP 429, a rate limit"),
        "blob store": (blobless_name, None, "HTTP 503"),
        "private blob store": (push("team/store", on_blobs(503))[1], LOGIN, DOCTOR),
        "server error": (push("public/error", on_manifests(500, "HEAD"))[1], None, "500"),
        "DNS": (alias(bench, "dns.lab", f"https://{TOO_LONG}.invalid"), None, "DNS|lookup"),
        "certificate": (alias(bench, "tls.lab", expired.url), None, "certificate"),
    }
    front.rule = apply_faults

    assert not any(pull(bench.puller, name, login).image_id for name, login, _ in cases.values())
    back_off()
    errors = {case: pull(bench.puller, name, login).error for case, (name, login, _) in cases.items()}

    print("\n".join(f"{case}: {error}" for case, error in errors.items()))  # noqa: T201
    assert [case for case, (*_, cause) in cases.items() if not re.search(cause, errors[case])] == []
    assert [case for case, error in errors.items() if "not found" in error and "no such" not in case] == []
    faults.clear()
    assert pull(bench.puller, private_name, LOGIN) == result(private)
    assert pull(bench.puller, pinned_name, LOGIN) == result(private)
    assert pull(bench.puller, blobless_name) == result(blobless)
