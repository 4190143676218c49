"""Probes time out only when a test advances `mock_clock`. pytest-trio uses it only if it is an argument."""

import socket
import ssl
from contextlib import suppress

import pytest
import trio
import trio.testing

from integration.net.wire.certificates import Authority
from lab import images
from lab.ports import free_port
from lab.process import WAIT_TIMEOUT
from spegel_gossip.diagnostics.doctor.causes import ProbedImage, explain_probe
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes import dial
from spegel_gossip.probes.all_hosts import NEXT_ENDPOINT_AFTER, RegistryProber
from spegel_gossip.probes.dial import CONNECT_TIMEOUT, OWN_ROOT, RuntimeView
from spegel_gossip.probes.results import Contact, ProbeKind, ProbeOutcome, ResolveStep

NAME = Reference.parse("registry.test/team/app:v1")


DIGEST = f"Docker-Content-Digest: sha256:{'0' * 64}"
TEXT, HTML = "Content-Type: text/plain", "Content-Type: text/html"


REGISTRY = f"{DIGEST}\r\nDocker-Distribution-Api-Version: registry/2.0"


def response(status, header=REGISTRY, body=""):
    return (
        f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}"
    )


@pytest.fixture
def serve(nursery):
    """Start a server that sends the given responses in order; return its URL and the requests it gets."""

    async def serve(*responses, tls=None):
        remaining, requests = list(responses), []

        async def handle(stream):
            stream = trio.SSLStream(stream, tls, server_side=True) if tls else stream
            with suppress(trio.BrokenResourceError):
                requests.append((await stream.receive_some()).decode("latin-1"))
                text = remaining.pop(0)
                text = await text() if callable(text) else text
                await stream.send_all(text.replace("SELF", url).encode())

        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, handle, listeners)
        url = f"{'https' if tls else 'http'}://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        return url, requests

    return serve


async def probe(*urls, kind=ProbeKind.RESOLVE, repeats=None, environment=None, root=OWN_ROOT, **options):
    view = RuntimeView([RegistryEndpoint(f"{url}/v2", **options) for url in urls], environment or {}, root)
    return await RegistryProber(lambda _: view).probe(NAME, kind, repeats=repeats)


CHALLENGE = response(401, 'WWW-Authenticate: Bearer realm="SELF/token",service="a,b"')
TOKEN = response(200, body='{"access_token": "anonymous"}')


BASIC = 'WWW-Authenticate: Basic realm="x"'
BEARER = 'Bearer service="a", realm = "SELF/token"'
_, _, CONNECTED, RESPONDED, COMPLETED = Contact


@pytest.mark.parametrize(
    ("responses", "outcome", "contact"),
    [
        ([response(200)], ProbeOutcome.FOUND, COMPLETED),
        ([response(401, BASIC)], ProbeOutcome.DENIED, COMPLETED),
        ([response(200, TEXT), response(200, TEXT, "Back soon")], ProbeOutcome.FAILED, CONNECTED),
        ([response(200, TEXT), response(200, TEXT, '{"up": false}')], ProbeOutcome.FAILED, CONNECTED),
        ([response(200, TEXT), response(200, TEXT, '{"schemaVersion": 2}')], ProbeOutcome.FOUND, COMPLETED),
        (["HTTP/1.1 503\r\n\r\n"], ProbeOutcome.FAILED, CONNECTED),
        ([response(403)], ProbeOutcome.DENIED, CONNECTED),
        ([response(404)], ProbeOutcome.NOT_FOUND, COMPLETED),
        ([response(404, TEXT), response(404, TEXT)], ProbeOutcome.FAILED, CONNECTED),
        ([response(404, TEXT), response(404)], ProbeOutcome.NOT_FOUND, COMPLETED),
        ([response(404, TEXT), response(200)], ProbeOutcome.NOT_FOUND, COMPLETED),
        ([response(404, TEXT), response(503)], ProbeOutcome.NOT_FOUND, COMPLETED),
        ([response(404, TEXT), response(200, HTML, "<p>")], ProbeOutcome.NOT_FOUND, COMPLETED),
        ([response(400)], ProbeOutcome.INCONCLUSIVE, CONNECTED),
        ([response(405), response(200)], ProbeOutcome.FOUND, COMPLETED),
        ([response(429)], ProbeOutcome.THROTTLED, CONNECTED),
        ([response(502)], ProbeOutcome.FAILED, CONNECTED),
        ([""], ProbeOutcome.FAILED, CONNECTED),
        ([response(200, "Content-Type: text/html; charset=utf-8")], ProbeOutcome.FAILED, CONNECTED),
        ([response(307, "Location: /elsewhere"), response(200)], ProbeOutcome.FOUND, COMPLETED),
        ([response(307, "Location: /again")] * 6, ProbeOutcome.INCONCLUSIVE, CONNECTED),
        ([response(307, "Location: ftp://[")], ProbeOutcome.INCONCLUSIVE, CONNECTED),
        ([CHALLENGE, TOKEN, CHALLENGE], ProbeOutcome.DENIED, COMPLETED),
        ([CHALLENGE, response(404)], ProbeOutcome.DENIED, COMPLETED),
        ([CHALLENGE, response(503)], ProbeOutcome.FAILED, RESPONDED),
        ([CHALLENGE, response(200, body="garbage")], ProbeOutcome.INCONCLUSIVE, RESPONDED),
        ([response(401, f"{BASIC}, {BEARER}"), TOKEN, response(200)], ProbeOutcome.FOUND, COMPLETED),
        (
            [response(401, f"{BASIC}\r\nWWW-Authenticate: {BEARER}"), TOKEN, response(200)],
            ProbeOutcome.FOUND,
            COMPLETED,
        ),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
async def test_responses_are_classified(serve, responses, outcome, contact, mock_clock):
    url, requests = await serve(*responses)

    result = await probe(url)
    assert (result.outcome, result.contact) == (outcome, contact)
    assert len(requests) == len(responses)


@pytest.mark.parametrize(
    ("responses", "is_block_page"),
    [
        ([response(403, HTML)], True),
        ([CHALLENGE, response(403, HTML, "<p>Blocked")], True),
        ([CHALLENGE, TOKEN, response(403, HTML)], True),
        ([CHALLENGE, response(403, HTML, '{"errors": []}')], False),
        ([response(403, f"{HTML}\r\nDocker-Distribution-Api-Version: registry/2.0")], False),
        ([response(403, "Content-Type: application/json")], False),
    ],
)
async def test_a_block_page_is_told_from_a_registrys_denial(serve, responses, is_block_page, mock_clock):
    result = await probe((await serve(*responses))[0])

    assert (result.outcome, result.is_block_page) == (ProbeOutcome.DENIED, is_block_page)


async def test_a_running_probe_reports_how_far_each_host_has_got(serve, mock_clock):
    cache, _ = await serve(response(404))
    registry, _ = await serve(CHALLENGE, TOKEN, response(200))
    view, reports = RuntimeView([RegistryEndpoint(f"{url}/v2") for url in (cache, registry)], {}), []

    await RegistryProber(lambda _: view).probe(NAME, on_progress=reports.append)

    steps = [tuple(host.contact if host.is_pending else "done" for host in one.hosts) for one in reports]
    assert [*dict.fromkeys(steps)] == [
        (Contact.NONE, Contact.NONE),
        (CONNECTED, Contact.NONE),
        *(("done", step) for step in (Contact.NONE, CONNECTED, RESPONDED, "done")),
    ]


async def test_a_check_requests_neither_a_manifest_nor_a_token(serve, mock_clock):
    url, requests = await serve(CHALLENGE, "")

    assert (await probe(url, kind=ProbeKind.PING)).contact is RESPONDED
    assert (await probe(url, kind=ProbeKind.CONNECT)).contact is CONNECTED
    assert [one.partition(" HTTP")[0] for one in requests if one] == ["GET /v2/?ns=registry.test"]


async def test_a_check_of_the_token_service_names_no_repository_and_no_login(serve, mock_clock):
    url, requests = await serve(CHALLENGE, response(503))

    assert (await probe(url, kind=ProbeKind.TOKEN)).step is ResolveStep.TOKEN
    assert requests[1].startswith("GET /token?service=a%2Cb ")
    assert "Authorization" not in requests[1]


async def test_a_probe_of_a_manifest_downloads_nothing_else(serve, mock_clock):
    manifest = b"".join(images.image(1).root.chunks()).decode()
    url, requests = await serve(response(200, body=manifest))

    assert (await probe(url, kind=ProbeKind.MANIFEST)).outcome is ProbeOutcome.FOUND
    assert [one.split()[:1] for one in requests] == [["GET"]]


async def test_a_repetition_sends_only_the_request_that_failed(serve, mock_clock):
    cache, missed = await serve(response(404))
    url, requests = await serve(CHALLENGE, TOKEN, response(502), response(502), CHALLENGE)
    [failure] = (await probe(cache, url)).failures

    steps = [(await probe(cache, url, repeats=failure)).step for _ in range(2)]

    assert (failure.step, *steps) == (ResolveStep.MANIFEST, ResolveStep.MANIFEST, ResolveStep.DONE)
    assert (requests[3:], len(missed)) == ([requests[2]] * 2, 1)


async def test_an_anonymous_token_is_not_sent_to_another_host(serve, mock_clock):
    other, redirected = await serve(response(200))
    url, requests = await serve(CHALLENGE, TOKEN, response(307, f"Location: {other}/x"))

    assert (await probe(url)).outcome is ProbeOutcome.FOUND
    assert requests[0].startswith("HEAD /v2/team/app/manifests/v1?ns=registry.test ")
    assert requests[1].startswith("GET /token?scope=repository%3Ateam%2Fapp%3Apull&service=a%2Cb ")
    assert ["Authorization" in one for one in (*requests, *redirected)] == [False, False, True, False]


@pytest.mark.parametrize(("status", "outcome"), [(200, ProbeOutcome.FOUND), (401, ProbeOutcome.DENIED)])
async def test_a_cache_that_may_have_the_image_spares_the_registry(serve, status, outcome, mock_clock):
    cache, _ = await serve(response(status))
    registry, requests = await serve()

    assert (await probe(f"http://127.0.0.1:{free_port()}", cache, registry)).outcome is outcome
    assert requests == []


@pytest.mark.parametrize(
    ("path", "status", "goes_on"),
    [("", 404, False), ("/hub", 404, False), ("/hub", 500, False), ("/hub", 502, True), ("", 500, True)],
)
async def test_a_check_does_not_pass_a_cache_that_merely_lacks_an_api_root(
    serve, path, status, goes_on, mock_clock
):
    cache, _ = await serve(response(status))
    registry, requests = await serve(response(200))

    await probe(cache + path, registry, kind=ProbeKind.PING, is_cache=True)

    assert bool(requests) == goes_on


HEADERS = (("x-key", "secret"), ("host", "ignored"))


async def test_headers_go_only_to_their_host_and_a_failure_without_them_proves_nothing(serve, mock_clock):
    other, redirected = await serve(response(503))
    url, requests = await serve(response(200), response(503), response(307, f"Location: {other}/x"))

    results = [await probe(url, headers=HEADERS) for _ in range(3)]

    assert [one.outcome for one in results] == [
        ProbeOutcome.FOUND,
        ProbeOutcome.FAILED,
        ProbeOutcome.INCONCLUSIVE,
    ]
    assert not results[0].shows_public_repository
    assert ["X-Key: secret" in one for one in (*requests, *redirected)] == [True, True, True, False]


async def test_headers_are_not_sent_to_an_unverified_server(serve, tls, mock_clock):
    url, requests = await serve(response(503), tls=tls)

    result = await probe(url, headers=HEADERS)

    assert (result.outcome, result.has_unknown_issuer) == (ProbeOutcome.INCONCLUSIVE, True)
    assert not result.is_unverified_refusal
    assert requests == []


async def test_a_rewritten_repository_is_probed_under_its_new_name_or_not_at_all(serve, mock_clock):
    url, requests = await serve(CHALLENGE, TOKEN, response(200))

    assert (await probe(url, rewrites=(("^team", "hub"),))).outcome is ProbeOutcome.FOUND
    assert (await probe(url, rewrites=(("^team", "hub"), ("app", "b")))).outcome is ProbeOutcome.INCONCLUSIVE
    assert ["hub" in one and "team" not in one for one in requests] == [True] * 3


async def test_a_refused_connection_is_named(mock_clock):
    host = f"127.0.0.1:{free_port()}"
    result = await probe(f"http://{host}")

    assert (result.outcome, result.detail) == (ProbeOutcome.FAILED, f"{host}: connection refused")


class NoRecords:
    async def getaddrinfo(self, *_):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")


async def test_a_name_that_does_not_resolve_is_an_outage_unless_a_proxy_reaches_it(serve, mock_clock):
    trio.socket.set_custom_hostname_resolver(NoRecords())
    proxy, _ = await serve(response(200), response(407), response(502))
    proxies = {"HTTP_PROXY": proxy, "https_proxy": proxy}

    assert (await probe("http://registry.test")).outcome is ProbeOutcome.FAILED
    assert (await probe("http://registry.test", environment=proxies)).outcome is ProbeOutcome.FOUND
    assert (await probe("https://registry.test", environment=proxies)).outcome is ProbeOutcome.INCONCLUSIVE
    result = await probe("https://registry.test", environment=proxies)
    assert (result.outcome, result.contact) == (ProbeOutcome.FAILED, Contact.NONE)


async def test_the_nodes_hosts_file_is_used_and_each_address_is_tried(serve, tmp_path, mock_clock):
    trio.socket.set_custom_hostname_resolver(NoRecords())
    url, _ = await serve(response(200))
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/hosts").write_text("127.0.0.2 registry.test # refuses\n127.0.0.1 other Registry.Test\n")

    assert (
        await probe(url.replace("127.0.0.1", "registry.test"), root=tmp_path)
    ).outcome is ProbeOutcome.FOUND


@pytest.fixture
def files(tmp_path):
    return Authority(tmp_path).issue("registry")


@pytest.fixture
def tls(files):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    return context


async def test_the_cas_of_hosts_toml_of_containerd_and_of_the_node_are_trusted(
    serve, files, tls, tmp_path, mock_clock
):
    url, _ = await serve(*[response(200)] * 4, tls=tls)
    (tmp_path / "etc/ssl").mkdir(parents=True)
    (tmp_path / "etc/ssl/cert.pem").write_text(files.authority.read_text())

    for options in (
        {"ca_files": (str(files.authority),)},
        {"environment": {"SSL_CERT_FILE": str(files.authority)}},
        {"root": tmp_path},
        {"skip_verify": True},
    ):
        assert (await probe(url, **options)).outcome is ProbeOutcome.FOUND


@pytest.mark.parametrize(
    ("status", "outcome", "is_named"),
    [
        (200, ProbeOutcome.INCONCLUSIVE, True),
        (404, ProbeOutcome.INCONCLUSIVE, False),
        (503, ProbeOutcome.FAILED, False),
    ],
)
async def test_behind_an_unknown_ca_only_a_failure_is_believed(
    serve, tls, tmp_path, status, outcome, is_named, mock_clock
):
    url, _ = await serve(response(status), tls=tls)

    result = await probe(url, ca_files=(str(tmp_path / "missing"),))

    assert (result.outcome, result.digest, result.has_bad_certificate) == (outcome, None, is_named)


@pytest.mark.parametrize(
    ("common_name", "hosts", "is_accepted"),
    [
        ("registry.shop.test", (), False),
        ("*.shop.test", (), False),
        ("registry.shop.test", ("other.shop.test",), False),
        ("other", ("reg*.shop.test",), False),
        ("other", ("Registry.shop.test",), True),
        ("other", ("*.shop.test",), True),
    ],
)
async def test_only_a_certificates_alternative_names_count_as_in_containerd(
    serve, tmp_path, common_name, hosts, is_accepted, mock_clock
):
    trio.socket.set_custom_hostname_resolver(NoRecords())
    files = Authority(tmp_path).issue(common_name, hosts=hosts)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    url, _ = await serve(response(200), tls=tls)
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/hosts").write_text("127.0.0.1 registry.shop.test\n")

    url = url.replace("127.0.0.1", "registry.shop.test")
    result = await probe(url, root=tmp_path, ca_files=(str(files.authority),))

    assert (result.outcome is ProbeOutcome.FOUND, result.has_bad_certificate) == (
        is_accepted,
        not is_accepted,
    )


async def test_a_client_certificate_is_presented_and_an_unreadable_one_is_no_outage(
    serve, files, tls, mock_clock
):
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_verify_locations(files.authority)
    url, _ = await serve(response(200), tls=tls)

    for key, outcome in (
        (files.key, ProbeOutcome.FOUND),
        (files.key.with_name("missing"), ProbeOutcome.INCONCLUSIVE),
    ):
        client = ((str(files.certificate), str(key)),)
        assert (await probe(url, skip_verify=True, client_files=client)).outcome is outcome


async def test_a_connection_that_closes_during_the_handshake_is_an_outage(serve, mock_clock):
    url, _ = await serve("")

    assert (await probe(url.replace("http", "https"))).outcome is ProbeOutcome.FAILED


async def test_a_probe_that_is_cancelled_during_a_handshake_closes_its_connection(mock_clock):
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(probe, f"https://127.0.0.1:{listener.socket.getsockname()[1]}")
        server = await listener.accept()
        await server.receive_some()
        nursery.cancel_scope.cancel()

    async with server:
        mock_clock.rate = 1
        with trio.fail_after(WAIT_TIMEOUT):
            assert await server.receive_some() == b""


async def test_probes_and_checks_wait_for_slow_responses(serve, mock_clock):
    def after(seconds, text):
        async def respond():
            for _ in range(2 * seconds):
                await trio.testing.wait_all_tasks_blocked()
                mock_clock.jump(0.5)
            return text or await trio.sleep_forever()

        return respond

    url, _ = await serve(
        after(20, CHALLENGE), after(20, TOKEN), after(20, response(200)), after(26, ""), after(20, CHALLENGE)
    )

    assert (await probe(url)).outcome is ProbeOutcome.FOUND
    assert (await probe(url)).outcome is ProbeOutcome.FAILED
    assert (await probe(url, kind=ProbeKind.PING)).contact is RESPONDED


@pytest.mark.parametrize(("freezes", "outcome"), [(1, ProbeOutcome.FOUND), (2, ProbeOutcome.INCONCLUSIVE)])
async def test_a_stalled_mirror_does_not_report_an_outage(serve, mock_clock, freezes, outcome):
    async def freeze():
        mock_clock.jump(31)
        await trio.sleep_forever()

    url, _ = await serve(*[freeze] * freezes, response(200))

    assert (await probe(url)).outcome is outcome


@pytest.mark.parametrize(
    ("body", "outcome"), [("", ProbeOutcome.FOUND), ("{}", ProbeOutcome.FOUND), ("<p>", ProbeOutcome.FAILED)]
)
async def test_a_check_takes_only_markup_for_a_web_page(serve, body, outcome, mock_clock):
    url, _ = await serve(response(200, "Content-Type: text/html", body=body))

    assert (await probe(url, kind=ProbeKind.PING)).outcome == outcome


async def test_a_later_host_that_says_nothing_useful_does_not_end_the_probe_of_a_slow_one(serve, mock_clock):
    """As Talos lists `https://localhost:80`, behind which containerd's default for that name is HTTP."""
    later_has_responded = trio.Event()

    async def slowly():
        mock_clock.jump(NEXT_ENDPOINT_AFTER)
        await later_has_responded.wait()
        return response(200)

    def on_progress(so_far):
        if any(host.status == 400 for host in so_far.hosts):
            later_has_responded.set()

    urls = [(await serve(one))[0] for one in (slowly, response(400))]
    view = RuntimeView([RegistryEndpoint(f"{url}/v2") for url in urls], {}, OWN_ROOT)

    result = await RegistryProber(lambda _: view).probe(NAME, on_progress=on_progress)

    assert (result.outcome, result.contact) == (ProbeOutcome.FOUND, COMPLETED)


@pytest.mark.parametrize("host", ["*:PORT", "*.registry.test", "127.0.0.1:99999", "a..test", ""])
async def test_an_invalid_address_fails_without_a_connection(serve, host):
    url, requests = await serve(response(200))

    result = await probe(f"http://{host.replace('PORT', url.rpartition(':')[2])}")

    assert (result.outcome, result.contact, requests) == (ProbeOutcome.FAILED, Contact.NONE, [])
    assert result.detail.endswith("invalid address in hosts.toml")


async def test_an_http_host_with_a_tls_setting_is_asked_in_https_if_it_speaks_that(
    serve, tls, files, mock_clock
):
    url, requests = await serve(response(200), tls=tls)
    environment = {"SSL_CERT_FILE": str(files.authority)}

    result = await probe(url.replace("https:", "http:"), environment=environment, has_empty_tls_setting=True)

    assert (result.outcome, result.has_fallen_back, len(requests)) == (ProbeOutcome.FOUND, False, 1)


@pytest.mark.parametrize("is_handshake_ignored", [False, True])
async def test_an_http_host_that_does_not_speak_https_is_asked_again(serve, is_handshake_ignored, mock_clock):
    async def ignore():
        mock_clock.jump(CONNECT_TIMEOUT)
        await trio.sleep_forever()

    url, _ = await serve(ignore if is_handshake_ignored else response(400), response(200))

    result = await probe(url, has_empty_tls_setting=True)

    assert (result.outcome, result.has_fallen_back) == (ProbeOutcome.FOUND, True)


@pytest.mark.parametrize(("port", "outcome"), [("", ProbeOutcome.FOUND), (":443", ProbeOutcome.FAILED)])
async def test_only_an_http_host_without_a_port_goes_from_443_to_80(
    serve, monkeypatch, port, outcome, mock_clock
):
    url, _ = await serve(response(200))
    ports, connect = {80: int(url.rpartition(":")[2]), 443: free_port()}, dial._connect
    monkeypatch.setattr(dial, "_connect", lambda addresses, port: connect(addresses, ports[port]))

    assert (await probe(f"http://127.0.0.1{port}", has_empty_tls_setting=True)).outcome is outcome


@pytest.mark.parametrize(
    ("reply", "code"),
    [("", "connection-closed"), (response(200, HTML), "web-page"), (response(503), "server-error")],
)
async def test_a_fault_gets_the_code_that_it_has_in_the_error_of_a_pod(serve, reply, code, mock_clock):
    result = await probe((await serve(reply))[0])

    assert explain_probe(ProbedImage(NAME, result)).code == code


async def test_a_failed_lookup_gets_the_code_that_it_has_in_the_error_of_a_pod(mock_clock):
    trio.socket.set_custom_hostname_resolver(NoRecords())

    assert explain_probe(ProbedImage(NAME, await probe("http://registry.test"))).code == "dns"


@pytest.mark.parametrize(
    ("address", "is_expired", "code"),
    [("127.0.0.1", True, "certificate-expired"), ("127.0.0.2", False, "certificate-name")],
)
async def test_a_bad_certificate_gets_the_code_that_it_has_in_the_error_of_a_pod(
    serve, tmp_path, address, is_expired, code, mock_clock
):
    files = Authority(tmp_path).issue("registry", address, is_expired=is_expired)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    url, _ = await serve(response(200), tls=tls)

    result = await probe(url, ca_files=(str(files.authority),))

    assert explain_probe(ProbedImage(NAME, result)).code == code
