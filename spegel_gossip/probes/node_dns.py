"""Resolves a name with the nameservers of the node, which need not be this process's."""

import socket
from contextlib import suppress
from pathlib import Path

import dns.inet
import dns.query
from dns.exception import DNSException
from dns.message import Message, QueryMessage
from dns.nameserver import Do53Nameserver
from dns.resolver import Resolver


def addresses_of(host: str, resolv_conf: Path, *, port: int = 53) -> list[str]:
    """Return the host's addresses, or none if the lookup fails. This call blocks."""
    addresses: list[str] = []
    with suppress(DNSException, OSError, ValueError):
        resolver = Resolver(str(resolv_conf))
        resolver.nameservers = [_Nameserver(str(address), port) for address in resolver.nameservers]
        for kind in ("A", "AAAA"):
            addresses += map(str, resolver.resolve(host, kind, search=True, raise_on_no_answer=False))
    return addresses


class _Nameserver(Do53Nameserver):
    """Queries over a connected socket, so that a closed port fails at once, as it does for containerd."""

    def query(self, request: QueryMessage, timeout: float, *_: object, **options: object) -> Message:
        if options["max_size"]:
            return dns.query.tcp(request, self.address, timeout, self.port)
        family = dns.inet.af_for_address(self.address)
        with socket.socket(family, socket.SOCK_DGRAM) as connected:
            connected.setblocking(False)
            connected.connect(dns.inet.low_level_address_tuple((self.address, self.port), family))
            return dns.query.udp(
                request,
                self.address,
                timeout,
                self.port,
                sock=connected,
                raise_on_truncation=True,
                ignore_errors=True,
            )
