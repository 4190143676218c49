"""Paths to a registry that the twin test cannot draw, pulled from through CRI beside a node without a mirror.

`pytest -rP` shows the measurements.
"""

import itertools
import socket
import ssl
import sys
import threading
import time
from collections import Counter
from contextlib import suppress

import dns.message
import dns.rrset
import pytest

from e2e.resolving.scenes import ATTEMPTS, REFUSED, result
from lab import node as lab_node
from lab.kubelet import pull
from lab.registry import REGISTRY_PORT
from lab.sites import remote_site
from lab.tokens import LOGIN

pytestmark = pytest.mark.matrix


def serve_names(server, address, lost):
    with suppress(OSError):
        while (received := server.recvfrom(512))[0]:
            query = dns.message.from_wire(received[0])
            response = dns.message.make_response(query)
            if query.question[0].rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text(query.question[0].name, 0, "IN", "A", address))
            if not next(lost):
                server.sendto(response.to_wire(), received[1])


@pytest.fixture
def losses(bench):
    """Serve `registry.test` to resolvers that use `etc/resolv.conf`. Each item in the list drops a query."""
    namespace, losses = bench.registry.namespace, []
    (bench.directory / "etc").mkdir()
    (bench.directory / "etc/resolv.conf").write_text(f"nameserver {namespace.address}\n")
    namespace.run("iptables", "-A", "INPUT", "-p", "udp", "--dport", "53", "-j", "ACCEPT")
    with namespace.datagram_socket() as server:
        server.bind((namespace.address, 53))
        lost = (bool(losses) and losses.pop() for _ in itertools.count())
        threading.Thread(target=serve_names, args=(server, namespace.address, lost), daemon=True).start()
        yield losses
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)


def test_a_lost_dns_packet_is_no_outage(bench, losses, monkeypatch):
    bench.name_for_containerd_alone("registry.test")
    script = f'mount --bind {bench.directory}/etc/resolv.conf /etc/resolv.conf && exec "$@"'
    monkeypatch.setattr(lab_node, "_AS_IN_A_CONTAINER", ("unshare", "--mount", "sh", "-c", script, "sh"))
    bench.start(f"http://registry.test:{REGISTRY_PORT}")
    new = bench.hold_then_move()
    losses.append(True)

    assert bench.compare("v1") == result(new)
    assert losses == []
    bench.registry.stop()
    bench.assert_covered(new)


PROBE = """
import pathlib, sys, trio
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes import all_hosts, dial

view = dial.RuntimeView([RegistryEndpoint(sys.argv[1])], {}, pathlib.Path(sys.argv[2]))
print(trio.run(all_hosts.RegistryProber(lambda _: view).probe, Reference.parse("registry.lab/app:v1")).detail)
"""


def test_a_probe_asks_the_resolver_that_is_mounted_from_the_node(bench, losses):
    losses.append(True)
    arguments = f"http://registry.test:{REGISTRY_PORT}/v2", str(bench.directory)

    assert "HTTP 401" in bench.puller.namespace.run(sys.executable, "-c", PROBE, *arguments)


def test_a_proxy_that_only_containerd_has_is_no_outage(bench):
    bench.registry.start(is_private=True)
    bench.set_for_containerd_alone(HTTP_PROXY=bench.front().url)
    bench.route(f"http://{bench.registry.namespace.address}:{REGISTRY_PORT + 999}")  # dropped by its firewall
    old = bench.push("v1")
    assert pull(bench.holder, bench.name("v1"), LOGIN) == result(old)
    bench.restart_mirrors()
    bench.wait_known(bench.name("v1"), old)
    new = bench.push("v1")

    assert [bench.compare("v1", None) for _ in range(ATTEMPTS)] == [REFUSED] * ATTEMPTS
    assert "no outage cover" in bench.findings(bench.puller)
    assert bench.compare("v1") == result(new)
    assert bench.compare("v1", None) == REFUSED


def test_a_registry_that_needs_a_client_certificate_checks_logins_and_is_covered(bench):
    tls, client = bench.tls(), bench.authority.issue("client")
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_verify_locations(bench.authority.path)
    front = bench.front(tls)
    bench.registry.start(is_private=True)
    bench.start(
        front.url, settings=f'ca = "{client.authority}"\nclient = [["{client.certificate}", "{client.key}"]]'
    )
    new = bench.hold_then_move()

    assert [bench.compare("v1", None) for _ in range(ATTEMPTS)] == [REFUSED] * ATTEMPTS
    assert bench.compare("v1") == result(new)
    front.close()
    bench.assert_covered(new)


def test_a_distant_registry_gets_at_most_a_tenth_more_requests(bench):
    front = bench.front(bench.tls())
    bench.make_public()
    bench.start(front.url, settings=f'ca = "{bench.authority.path}"')
    image = bench.hold("v1")
    bench.wait_surveyed()
    assert pull(bench.control, bench.name("v1")) == result(image)

    seconds, requests = Counter(), Counter()
    with remote_site(bench.lab, bench.lab.nodes, megabits=100, round_trip=0.125):
        for _, node in itertools.product(range(10), (bench.control, bench.holder)):
            began_at, before = time.monotonic(), len(front.requests) + bench.tokens.requests
            assert pull(node, bench.name("v1")) == result(image)
            seconds[node.name] += time.monotonic() - began_at
            requests[node.name] += len(front.requests) + bench.tokens.requests - before

    print(f"ten pulls: {seconds} seconds, {requests} requests")  # noqa: T201
    assert requests[bench.holder.name] <= 1.1 * requests[bench.control.name]


def test_one_pull_from_a_flapping_registry_earns_cover_that_outlasts_a_restart(bench):
    bench.registry.start()
    front, errors = bench.front(), iter([503] * 4)
    front.rule = lambda _request: next(errors, None)
    bench.start(front.url)
    image = bench.push("v1")
    assert result(image) in (pull(bench.holder, bench.name("v1")) for _ in range(ATTEMPTS))
    bench.wait_known(bench.name("v1"), image)
    front.close()

    bench.assert_covered(image)
    for node in (bench.holder, bench.puller):
        node.restart()
    bench.assert_covered(image)


def test_a_503_behind_a_ca_that_only_containerd_has_is_covered(bench):
    bench.registry.start()
    bench.set_for_containerd_alone(SSL_CERT_FILE=bench.authority.path)
    front = bench.front(bench.tls())
    bench.start(front.url)
    image = bench.hold("v1")
    front.rule = lambda _request: 503

    bench.assert_covered(image)


def test_an_expired_certificate_is_named(bench):
    front = bench.front(bench.tls())
    bench.start(front.url, settings=f'ca = "{bench.authority.path}"')
    bench.hold("v1")
    front.tls = bench.tls(is_expired=True)

    for node in (bench.control, bench.puller, bench.puller):
        assert "certificate has expired" in pull(node, bench.name("v1"), LOGIN).error


def test_a_node_that_starts_with_2000_tags_answers_for_them_once_it_is_ready(bench):
    bench.route(bench.registry.url)
    image, tags = bench.push("v1"), [bench.name(f"t{number}") for number in range(2_000)]
    assert pull(bench.holder, bench.name("v1"), LOGIN) == result(image)
    command = "images", "tag", *bench.lab.build.locally, bench.name("v1")
    for start in range(0, len(tags), 200):
        bench.holder.containerd.ctr(*command, *tags[start : start + 200], timeout=120)

    bench.holder.start(seeds=[])
    print(f"ready after {bench.holder.wait_ready():.1f} s")  # noqa: T201
    bench.registry.stop()

    for name in tags[::100]:
        assert pull(bench.holder, name) == result(image)
