"""What `doctor IMAGE` says about an image that a peer holds, and that a registry like Harbor refuses."""

import json
import platform
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit

import pytest
import trio

from kubectl_spegel_gossip.causes import cause_of
from kubectl_spegel_gossip.pull_error import attempts_in
from lab import images
from lab.front import Request
from lab.harbor import NO_DATABASE, NOT_CACHED, VULNERABLE, Harbor
from lab.ports import free_port
from spegel_gossip.diagnostics.doctor.image import image_findings
from spegel_gossip.diagnostics.doctor.upstream import RegistryCheck
from spegel_gossip.oci.platforms import platform_of_machine
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

NAME = "registry.test/hub/app:v1"
IMAGE = images.image(1, [0])
INDEX = images.index_of({platform_of_machine(platform.machine()).architecture: IMAGE}).root
LAYER = {
    "role": "layer",
    "platform": "",
    "holders": [{"name": "b", "kind": "complete"}],
    "decision": {"source": "peer", "members": ["b"]},
}
HELD = {
    "image": NAME,
    "resolution": {"source": "upstream", "outage_cover": True, "inputs": {"image": "pulled"}},
    "parts": [LAYER],
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        request = Request("", self.command, urlsplit(self.path).path, self.headers)
        index = 200, {"Docker-Content-Digest": INDEX.digest}, b"".join(INDEX.chunks())
        status, headers, body = self.server.rule(request) or index
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_HEAD = do_GET  # noqa: N815

    def handle(self):
        if self.rfile.peek(1).startswith(b"\x16"):  # a TLS handshake
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
        else:
            super().handle()


@pytest.fixture
def doctor(tmp_path):
    def run(rule, *, is_cache=False, renews=True, scheme="http", proxy="", **explained):
        """With `proxy`, which is a scheme, the server is containerd's proxy and not the registry."""
        server.rule = rule
        address = f"127.0.0.1:{server.server_port}"
        url = "https://registry.test" if proxy else f"{scheme}://{address}"
        environment = {"HTTPS_PROXY": f"{proxy}://{address}"} if proxy else None
        hosts = (
            f'server = "http://127.0.0.1:{free_port()}"\n[host."{url}"]'
            if is_cache
            else f'server = "{url}"\n[host]'
        )
        (tmp_path / "registry.test").mkdir()
        (tmp_path / "registry.test" / "hosts.toml").write_text(hosts)
        path = PullPath(
            hosts_dirs=[tmp_path],
            mirror=Address("127.0.0.1", 21500),
            containerd_address=tmp_path / "containerd.sock",
        )
        checker = RegistryCheck(path, None, renews_manifests=renews)
        check = partial(
            trio.run,
            partial(checker.check, Reference.parse(NAME), had_api_root=True, environment=environment),
        )
        (finding,) = image_findings(HELD | explained, check_registry=check)
        return finding

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield run
        server.shutdown()


def refusing(status, message):
    return lambda _request: (status, {}, json.dumps({"errors": [{"message": message}]}).encode())


@pytest.mark.parametrize("pull", [{}, {"unfinished": 5}], ids=["before a pull", "after a failed pull"])
@pytest.mark.parametrize("only", ["", IMAGE.root.digest], ids=["the name", "the platform's manifest"])
@pytest.mark.parametrize("refusal", ["blocked", "forbidden"])
def test_a_block_is_quoted_and_no_way_around_it_is_offered(doctor, refusal, only, pull):
    finding = doctor(Harbor(refusal, only), **pull)

    assert VULNERABLE in finding.summary
    assert "vulnerability scan" in finding.remedy
    assert "outage start" not in finding.remedy


def test_no_manifest_is_downloaded_if_a_pull_would_download_none(doctor):
    assert doctor(Harbor("blocked", IMAGE.root.digest), renews=False).level == "ok"


def test_a_failed_database_is_not_blamed_on_the_pull_secret(doctor):
    finding = doctor(Harbor("no database", is_private=True))

    assert NO_DATABASE in finding.summary
    assert "database" in finding.remedy
    assert "outage start" in finding.remedy
    assert "imagePullSecrets" not in finding.remedy


@pytest.mark.parametrize("is_cache", [False, True], ids=["in the image's name", "in hosts.toml"])
def test_a_404_from_a_cache_points_to_its_upstream(doctor, is_cache):
    finding = doctor(Harbor("not cached"), is_cache=is_cache)

    assert NOT_CACHED in finding.summary
    assert "its upstream registry" in finding.remedy
    assert "outage start" in finding.remedy


@pytest.mark.parametrize(
    ("status", "message", "advice"),
    [
        (401, "project database not found", "imagePullSecrets"),
        (403, "no access to team/vulnerability-scanner", "imagePullSecrets"),
        (403, "no identity-based policy allows the action", "imagePullSecrets"),
        (400, "invalid repository name", "the image name"),
        (429, "the upstream registry is busy", "try again later"),
        (500, NO_DATABASE, "database"),
    ],
)
def test_other_errors_are_quoted_with_advice_that_fits(doctor, status, message, advice):
    finding = doctor(refusing(status, message), unfinished=5)

    assert message in finding.summary
    assert advice in finding.remedy


@pytest.mark.parametrize(
    ("status", "message", "code"),
    [
        (412, VULNERABLE, "policy"),
        (412, "this registry has shut down", "rejected"),
        (400, "", "rejected"),
        (503, "", "server-error"),
    ],
)
def test_a_response_gets_the_code_that_why_gives_it(doctor, status, message, code):
    error = f"unexpected status from GET request to https://registry.test/v2/: {status} Failed\n{message}"

    assert doctor(refusing(status, message), unfinished=5).image_cause.code == code
    assert cause_of(*attempts_in(error)).code == code


def test_a_registry_without_tls_gets_the_code_that_why_gives_it(doctor):
    assert doctor(Harbor(), scheme="https", unfinished=5).image_cause.code == "plain-http"


@pytest.mark.parametrize("proxy", ["https", "http"], ids=["it has no TLS", "it refuses CONNECT"])
def test_an_error_of_the_proxy_gets_the_code_that_why_gives_it(doctor, proxy):
    finding = doctor(Harbor(), proxy=proxy, unfinished=5)

    assert finding.image_cause.code == "proxy"
    assert "hosts.toml" not in finding.remedy


def test_a_message_is_shortened_to_plain_text(doctor):
    finding = doctor(refusing(412, "\x1b[2Jno\n" + "long " * 1000), unfinished=5)

    assert '"[2Jno long' in finding.summary
    assert finding.summary.endswith('...")')
    assert finding.summary.isprintable()
    assert len(finding.summary) < 500
