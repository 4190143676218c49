import socket
import ssl
from contextlib import suppress

import pytest
import trio
import trio.testing

from lab.ports import free_port
from shell.net.wire.certificates import Authority
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.registry.resolve.probe import Outcome, Prober

NAME = Reference.parse("registry.test/team/app:v1")


@pytest.fixture(autouse=True)
def _stopped_clock(mock_clock):
    """Probes time out only when a test advances the clock."""


def response(status, header="X-Test: 1", body=""):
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


async def probe(*urls, proxies=None, **options):
    endpoints = [RegistryEndpoint(f"{url}/v2", **options) for url in urls]
    return await Prober(lambda _: endpoints, lambda: Proxies(proxies or {})).probe(NAME)


CHALLENGE = response(401, 'WWW-Authenticate: Bearer realm="SELF/token",service="a,b"')
TOKEN = response(200, body='{"access_token": "anonymous"}')


@pytest.mark.parametrize(
    ("responses", "outcome"),
    [
        ([response(200)], Outcome.FOUND),
        ([response(401, 'WWW-Authenticate: Basic realm="x"')], Outcome.DENIED),
        ([response(403)], Outcome.DENIED),
        ([response(404)], Outcome.NOT_FOUND),
        ([response(405)], Outcome.INCONCLUSIVE),
        ([response(429)], Outcome.THROTTLED),
        ([response(502)], Outcome.FAILED),
        ([""], Outcome.FAILED),
        ([response(307, "Location: /elsewhere"), response(200)], Outcome.FOUND),
        ([response(307, "Location: /again")] * 6, Outcome.INCONCLUSIVE),
        ([response(307, "Location: ftp://[")], Outcome.INCONCLUSIVE),
        ([CHALLENGE, TOKEN, CHALLENGE], Outcome.DENIED),
        ([CHALLENGE, response(404)], Outcome.DENIED),
        ([CHALLENGE, response(503)], Outcome.FAILED),
        ([CHALLENGE, response(200, body="<html>")], Outcome.INCONCLUSIVE),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
async def test_responses_are_classified(serve, responses, outcome):
    url, requests = await serve(*responses)

    result = await probe(url)
    assert (result.outcome, result.is_server_error) == (outcome, responses[-1].startswith("HTTP/1.1 5"))
    assert len(requests) == len(responses)


async def test_an_anonymous_token_is_not_sent_to_another_host(serve):
    other, redirected = await serve(response(200))
    url, requests = await serve(CHALLENGE, TOKEN, response(307, f"Location: {other}/x"))

    assert (await probe(url)).outcome is Outcome.FOUND
    assert requests[0].startswith("HEAD /v2/team/app/manifests/v1?ns=registry.test ")
    assert requests[1].startswith("GET /token?scope=repository%3Ateam%2Fapp%3Apull&service=a%2Cb ")
    assert ["Authorization" in one for one in (*requests, *redirected)] == [False, False, True, False]


@pytest.mark.parametrize(("status", "outcome"), [(200, Outcome.FOUND), (401, Outcome.DENIED)])
async def test_a_cache_that_may_have_the_image_spares_the_registry(serve, status, outcome):
    cache, _ = await serve(response(status))
    registry, requests = await serve()

    assert (await probe(f"http://127.0.0.1:{free_port()}", cache, registry)).outcome is outcome
    assert requests == []


async def test_a_refused_connection_is_named():
    host = f"127.0.0.1:{free_port()}"
    result = await probe(f"http://{host}")

    assert (result.outcome, result.detail) == (Outcome.FAILED, f"{host}: connection refused")


class NoRecords:
    async def getaddrinfo(self, *_):
        raise socket.gaierror(socket.EAI_NONAME, "unknown")


async def test_a_name_that_does_not_resolve_is_an_outage_unless_a_proxy_reaches_it(serve):
    trio.socket.set_custom_hostname_resolver(NoRecords())
    proxy, _ = await serve(response(200), response(407), response(502))
    proxies = {"all": proxy}

    assert (await probe("http://registry.test")).outcome is Outcome.FAILED
    assert (await probe("http://registry.test", proxies=proxies)).outcome is Outcome.FOUND
    assert (await probe("https://registry.test", proxies=proxies)).outcome is Outcome.INCONCLUSIVE
    assert (await probe("https://registry.test", proxies=proxies)).outcome is Outcome.FAILED


async def test_a_certificate_error_is_no_outage(serve, tmp_path):
    files = Authority(tmp_path).issue("registry")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    url, _ = await serve(response(200), response(200), tls=tls)

    assert (await probe(url, ca_files=(str(tmp_path / "missing"),))).outcome is Outcome.INCONCLUSIVE
    assert (await probe(url, ca_files=(str(files.authority),))).outcome is Outcome.FOUND
    assert (await probe(url, skip_verify=True)).outcome is Outcome.FOUND


async def test_a_connection_that_closes_during_the_handshake_is_an_outage(serve):
    url, _ = await serve("")

    assert (await probe(url.replace("http", "https"))).outcome is Outcome.FAILED


async def test_a_silent_registry_is_down_and_a_slow_one_is_not(serve, mock_clock):
    async def wait(seconds):
        for _ in range(2 * seconds):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(0.5)

    async def late():
        await wait(2)
        return CHALLENGE

    async def never():
        await wait(3)
        await trio.sleep_forever()

    url, _ = await serve(never, late, never)

    assert (await probe(url)).outcome is Outcome.FAILED
    assert (await probe(url)).outcome is Outcome.INCONCLUSIVE


@pytest.mark.parametrize(("freezes", "outcome"), [(1, Outcome.FOUND), (2, Outcome.INCONCLUSIVE)])
async def test_a_stalled_mirror_does_not_report_an_outage(serve, mock_clock, freezes, outcome):
    async def freeze():
        mock_clock.jump(3.5)
        await trio.sleep_forever()

    url, _ = await serve(*[freeze] * freezes, response(200))

    assert (await probe(url)).outcome is outcome
