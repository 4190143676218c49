"""Idle connections and incomplete requests do not delay health probes or pulls."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http import HTTPStatus

from lab import images
from lab.cluster import Lab
from lab.containerd import ANY
from lab.network import Namespace
from lab.node import MIRROR_PORT, PEER_PORT, STATUS_PORT

CONTAINERD_VERSIONS = ANY

CONNECTIONS = 2_000
"""Connections per port. This exceeds every server's connection limit."""

PROBE_TIMEOUT = 5.0
"""Probe timeout in seconds. The kubelet allows 1 s, but a busy test machine may need more.

An idle connection stays open for much longer.
"""

ROUNDS = 20

HEAD = b"POST /livez HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n"
SAID = (b"", HEAD[:9], HEAD + b"half")
"""The data that the connections send: nothing, partial headers or a partial body."""


@contextmanager
def crowd(origin: Namespace, host: str, port: int) -> Iterator[None]:
    with ExitStack() as stack:
        for number in range(CONNECTIONS):
            link = stack.enter_context(origin.connect(host, port))
            if said := SAID[number % len(SAID)]:
                link.send(said)
        yield


def test_two_thousand_idle_connections_per_port_block_no_client(lab: Lab) -> None:
    a, b = lab.nodes[:2]
    lab.start_nodes(nodes=[a, b])
    image = images.image(81, [0, 50_000, 3_000_000])
    reference = lab.registry.push(image, "team/crowded", "v1")
    a.containerd.pull(reference)
    b.wait_holders(reference, "a")
    lab.registry.stop()

    with (
        crowd(lab.outsider, a.address, PEER_PORT),
        crowd(b.namespace, "127.0.0.1", MIRROR_PORT),
        crowd(b.namespace, "127.0.0.1", STATUS_PORT),
    ):
        b.wait_ready()  # the node has now accepted all earlier connections
        for port in (STATUS_PORT, MIRROR_PORT):
            for path in ("/livez", "/readyz") * ROUNDS:
                status, _ = b.namespace.get("127.0.0.1", port, path, timeout=PROBE_TIMEOUT)
                assert status == HTTPStatus.OK
        b.containerd.pull(reference)

    assert b.containerd.wrong_digests(image.digests) == []
