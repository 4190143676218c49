"""Lookups with the node's nameservers, on loopback."""

import socket
import threading

import dns.message
import dns.rdatatype
import dns.rrset

from spegel_gossip.probes.node_dns import addresses_of


def answer_both_queries(server: socket.socket) -> None:
    for _ in range(2):
        wire, client = server.recvfrom(512)
        response = dns.message.make_response(dns.message.from_wire(wire))
        question = response.question[0]
        if question.rdtype == dns.rdatatype.A:
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", "127.0.0.9"))
        server.sendto(response.to_wire(), client)


def test_a_nameserver_with_a_closed_port_is_skipped_without_a_timeout(tmp_path) -> None:
    # Waiting for the first nameserver would use up the lookup's whole lifetime.
    resolv_conf = tmp_path / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.2\nnameserver 127.0.0.1\noptions timeout:30\n")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(30)
        thread = threading.Thread(target=answer_both_queries, args=(server,))
        thread.start()

        addresses = addresses_of("registry.test", resolv_conf, port=server.getsockname()[1])

        thread.join()
    assert addresses == ["127.0.0.9"]
