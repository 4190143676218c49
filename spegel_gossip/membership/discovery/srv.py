"""Finds seed addresses in DNS SRV records, for `--seed-dns _peers._udp.NAME`.

SRV records include a port, so members can listen on different ports. This module uses dnspython, because
getaddrinfo cannot query SRV records.
"""

import random
from collections.abc import Sequence
from typing import Final

import trio
lazy from dns.asyncresolver import Resolver
lazy from dns.exception import DNSException
lazy from dns.nameserver import Do53Nameserver
lazy from dns.resolver import NXDOMAIN, NoAnswer

from spegel_gossip.membership.discovery.seeds import DiscoveryError, resolve
from spegel_gossip.swim.address import Address

MAX_TARGETS: Final = 16
"""Maximum number of SRV targets to resolve. A random sample is enough, as any member works as a seed."""

SERVER_TIMEOUT: Final = 1.5
"""Timeout in seconds for one name server."""

QUERY_TIMEOUT: Final = 5.0
"""Timeout in seconds for the whole DNS query, including retries."""


class SrvSeeds:
    """Finds seed addresses, through which a node joins the cluster, in the SRV records of a DNS name."""

    def __init__(self, domain: str, *, rng: random.Random, servers: Sequence[Address] = ()) -> None:
        """`servers` are the name servers to use. By default, /etc/resolv.conf is read for every query."""
        self.name = f"--seed-dns {domain}"
        self.lists_all_nodes = False
        self._domain = domain
        self._rng = rng
        self._servers = servers

    async def find(self) -> Sequence[Address]:
        """Query the SRV records, and return the addresses of their targets.

        Raises:
            DiscoveryError: no server answers, or the name has no SRV records, or no target resolves.
        """
        targets = await self._targets()
        chosen = self._rng.sample(targets, min(len(targets), MAX_TARGETS))
        found: dict[Address, None] = {}
        failures: list[str] = []

        async def look_up(host: str, port: int) -> None:
            try:
                found.update(dict.fromkeys(await resolve(host, port)))
            except DiscoveryError as exc:
                failures.append(str(exc))

        async with trio.open_nursery() as nursery:
            for host, port in chosen:
                nursery.start_soon(look_up, host, port)
        if failures and not found:
            raise DiscoveryError(failures[0])
        self.lists_all_nodes = len(chosen) == len(targets) and not failures
        return sorted(found)

    async def _targets(self) -> Sequence[tuple[str, int]]:
        try:
            answer = await self._resolver().resolve(self._domain, "SRV", search=False, lifetime=QUERY_TIMEOUT)
        except (NXDOMAIN, NoAnswer) as exc:
            raise DiscoveryError(f"{self._domain} has no SRV records") from exc
        except (DNSException, OSError, EOFError) as exc:
            raise DiscoveryError(
                f"the DNS query for the SRV records of {self._domain} failed ({exc})"
            ) from exc
        return [(record.target.to_text(omit_final_dot=True), record.port) for record in answer]

    def _resolver(self) -> Resolver:
        resolver = Resolver(configure=not self._servers)
        if self._servers:
            resolver.nameservers = [Do53Nameserver(server.host, server.port) for server in self._servers]
        resolver.timeout = SERVER_TIMEOUT
        return resolver
