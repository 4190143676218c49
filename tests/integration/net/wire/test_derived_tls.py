"""TLS with the certificates that nodes derive from the cluster keys."""

import ssl
from datetime import UTC, datetime
from hashlib import sha256

import pytest
import trio
from cryptography import x509

from integration.net.wire.endpoints import make_keyring
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.response import PeerRefusedError, PeerUnreachableError
from spegel_gossip.net.wire.tls import derive_identity
from spegel_gossip.swim.address import Address

OLD, NEW = make_keyring(keys=2).keys
ROTATION = [(OLD,), (OLD, NEW), (NEW, OLD), (NEW,)]


async def respond(_request, exchange):
    await exchange.respond(200)


async def pair(endpoints, client_keys=(OLD,), server_keys=(OLD,), cluster="test", **options):
    a = await endpoints.make("a", Keyring(client_keys), **options)
    b = await endpoints.make("b", Keyring(server_keys), cluster=cluster)
    b.server.route("/", respond)
    return a, b


async def channel_of(a, b, path="/blobs/x"):
    response = await a.client.open(b.peer, "GET", path)
    response.close(drained=True)
    assert response.status == 200
    return response.channel


def test_every_release_derives_the_same_certificate():
    certificate = derive_identity(bytes(range(32)), "spegel-gossip").certificate

    assert (
        sha256(certificate.encode()).hexdigest()
        == "dc2c8eafd41408a06e3860e78cd2b73e9aaf2ccbe6c6052e5a7a962dd0b4b88c"
    )


def test_no_clock_is_outside_a_certificates_validity():
    certificate = x509.load_pem_x509_certificate(derive_identity(OLD, "test").certificate.encode())

    assert certificate.not_valid_before_utc < datetime(1970, 1, 1, tzinfo=UTC)
    assert certificate.not_valid_after_utc.year == 9999


async def test_requests_share_one_encrypted_connection(endpoints):
    a, b = await pair(endpoints)

    first = await channel_of(a, b)

    assert first.is_encrypted
    assert await channel_of(a, b) is first


async def test_a_membership_request_leaves_no_clear_connection_for_a_blob(endpoints):
    a, b = await pair(endpoints)

    assert not (await channel_of(a, b, "/gossip/ping")).is_encrypted
    assert (await channel_of(a, b)).is_encrypted


async def test_a_failed_handshake_never_leads_to_a_request_in_clear(endpoints, nursery):
    a, first_bytes = await endpoints.make("a", Keyring((OLD,))), []

    async def refuse(stream):
        first_bytes.append((await stream.receive_some())[:1])
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(trio.serve_listeners, refuse, [listener])
    for _ in range(3):
        with pytest.raises(PeerUnreachableError, match="TLS failed"):
            await a.client.open(Peer("b", "", (Address(*listener.socket.getsockname()),)), "GET", "/blobs/x")

    assert first_bytes == [b"\x16"] * 3


async def test_each_step_of_a_rotation_works_with_the_previous_one_on_new_connections(endpoints):
    a, b = await pair(endpoints)
    channels = [await channel_of(a, b)]

    for keys in ROTATION[1:]:
        a.credentials.keyring = Keyring(keys)
        channels.append(await channel_of(a, b))
        b.credentials.keyring = Keyring(keys)

    assert len(set(channels)) == len(ROTATION)


@pytest.mark.parametrize("step", range(len(ROTATION) - 1))
async def test_a_server_may_be_one_step_of_a_rotation_ahead(step, endpoints):
    a, b = await pair(endpoints, ROTATION[step], ROTATION[step + 1])

    assert (await channel_of(a, b)).is_encrypted


@pytest.mark.parametrize(
    ("client_keys", "server_keys", "cluster"),
    [((OLD,), (NEW,), "test"), ((NEW, OLD), (OLD,), "test"), ((OLD,), (OLD,), "other")],
    ids=["the client objects", "the server objects", "another name"],
)
async def test_another_key_or_cluster_is_named_as_the_cause(client_keys, server_keys, cluster, endpoints):
    a, b = await pair(endpoints, client_keys, server_keys, cluster)

    with pytest.raises(PeerRefusedError, match="has another cluster key or cluster name"):
        await channel_of(a, b)


async def test_a_client_without_a_certificate_gets_no_response(endpoints):
    _, b = await pair(endpoints)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    tcp = await trio.open_tcp_stream(b.address.host, b.address.port)

    async with trio.SSLStream(tcp, context, https_compatible=True) as stream:
        with pytest.raises(trio.BrokenResourceError) as caught:
            await stream.receive_some()

    assert "CERTIFICATE_REQUIRED" in str(caught.value.__cause__)
