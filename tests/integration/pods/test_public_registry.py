"""A download against registries that misbehave. They listen on the loopback address."""

import re
from contextlib import nullcontext
from functools import partial

import pytest
import trio

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pods.background import Background
from spegel_gossip.pods.public_registry import NO_PUBLIC_HOST, PublicRegistry
from spegel_gossip.probes.all_hosts import RegistryProber
from spegel_gossip.probes.dial import RuntimeView

CONTENT = bytes(range(200))
BLOB = Reference("registry.test", "team/base", None, Digest.of(CONTENT))


def response(status, body=b"", **headers):
    fields = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return (
        f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\nConnection: close\r\n{fields}\r\n".encode()
        + body
    )


async def start(nursery, respond, **settings):
    async def serve(stream):
        await stream.send_all(respond((await stream.receive_some()).decode()))

    (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
    endpoint = RegistryEndpoint(f"http://127.0.0.1:{listener.socket.getsockname()[1]}/v2", **settings)
    return PublicRegistry(
        RegistryProber(lambda _registry: RuntimeView(endpoints=(endpoint,), environment={})),
        Background(nullcontext),
        float,
    )


async def download(registry, start=0):
    received = bytearray()

    async def write(data):
        received.extend(data)

    await registry.download_blob(BLOB, start=start, size=len(CONTENT), write=write)
    return bytes(received)


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (response(206, CONTENT[50:], Content_Range="bytes 50-199/200"), CONTENT[50:]),
        (response(200, CONTENT), CONTENT[50:]),
        (response(206, CONTENT[60:], Content_Range="bytes 60-199/200"), b""),
        (response(200, b"<html>We will be back soon.</html>" * 9), b""),
        (response(200, CONTENT)[:-20], CONTENT[50:-20]),
    ],
    ids=["the range", "the whole blob", "a later range", "a web page", "an early end"],
)
async def test_a_resumed_download_passes_on_only_the_wanted_bytes(nursery, sent, expected):
    assert await download(await start(nursery, lambda _request: sent), start=50) == expected


async def test_an_expired_token_is_replaced_and_is_never_taken_for_content(nursery):
    valid = "first"

    def respond(request):
        if request.startswith("GET /token"):
            return response(200, f'{{"token": "{valid}"}}'.encode().ljust(len(CONTENT)))
        if f"Bearer {valid}" in request:
            return response(200, CONTENT)
        host = re.search(r"Host: (\S+)", request)[1]
        return response(401, WWW_Authenticate=f'Bearer realm="http://{host}/token"')

    registry = await start(nursery, respond)

    assert await download(registry) == CONTENT
    valid = "second"
    assert await download(registry) == CONTENT


@pytest.mark.parametrize("settings", [{"is_cache": True}, {"headers": (("authorization", "Basic secret"),)}])
async def test_a_host_that_may_serve_private_images_gets_no_request(nursery, settings):
    registry = await start(nursery, lambda _request: response(200, CONTENT), **settings)

    assert await download(registry) == b""
    assert (await registry.find_manifest(BLOB)).detail == NO_PUBLIC_HOST
