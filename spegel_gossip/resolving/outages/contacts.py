"""Remembers how far the cluster's probes of each registry have got, and whether they are blocked.

A failed probe shows an outage only if probes used to get further. These facts are shared and saved, so that a
new or restarted node can tell an outage from an air gap or a firewall.
"""

from collections.abc import Callable
from dataclasses import dataclass

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.probes.results import Contact, ProbeResult


@dataclass(frozen=True, slots=True)
class ContactHistory:
    """Where a method takes `latest`, that is the result of this node's latest probe of the registry."""

    facts: Facts
    unix_ms: Callable[[], int]

    def contact(self, registry: str, latest: ProbeResult) -> Contact:
        """Return the furthest stage that any node's probe has reached at a host that is still in use."""
        fact = self.facts.own(FactKey(FactKind.PROGRESS, registry))
        is_direct = latest.server is not None and not latest.has_cache
        has_responded = fact is not None and fact.version >= Contact.RESPONDED
        if is_direct and has_responded and not self.facts.own(FactKey(FactKind.SERVER_REACHED, registry)):
            return Contact.NONE  # Only a cache responded, and it has been removed.
        return Contact.NONE if fact is None else Contact(min(fact.version, Contact.COMPLETED))

    async def blocked_at_ms(self, registry: str) -> int:
        """Return when a pull last succeeded on a node whose probe could not connect.

        Return 0 if that has never happened, or if a probe of this node has got a response since.
        """
        blocked = await self.facts.lookup(FactKey(FactKind.PROBES_BLOCKED, registry)) or Fact(0)
        reached = self.facts.own(FactKey(FactKind.REACHED, registry)) or Fact(0)
        return blocked.version if blocked.version > reached.version else 0

    def has_reached(self, registry: str) -> bool:
        """Return whether the registry or one of its caches has ever responded to a probe of this node."""
        return self.facts.own(FactKey(FactKind.REACHED, registry)) is not None

    async def has_reached_server(self, registry: str) -> bool:
        """Return whether the registry itself, and not only a cache, has ever responded to a node."""
        return await self.facts.lookup(FactKey(FactKind.SERVER_REACHED, registry)) is not None

    async def has_had_root(self, registry: str, host: ProbeResult) -> bool:
        return await self._is_recorded(_root_key(registry, host))

    def record_root(self, registry: str, check: ProbeResult) -> None:
        if check.contact >= Contact.RESPONDED:
            self.facts.publish(_root_key(registry, check), Fact(0))

    def record_blocked(self, registry: str, at_ms: int) -> None:
        self.facts.publish(FactKey(FactKind.PROBES_BLOCKED, registry), Fact(at_ms))

    def record(self, registry: str, result: ProbeResult) -> None:
        self._raise_contact(registry, result.contact)
        if result.contact >= Contact.CONNECTED:
            self.facts.withdraw(FactKey(FactKind.PROBES_BLOCKED, registry))
        if result.contact >= Contact.RESPONDED:
            self.facts.publish(FactKey(FactKind.REACHED, registry), Fact(self.unix_ms()))
        if result.server is not None and result.server.contact >= Contact.RESPONDED:
            self.facts.publish(FactKey(FactKind.SERVER_REACHED, registry), Fact(0))

    async def adopt(self, registry: str, latest: ProbeResult) -> None:
        """Copy the facts about other nodes' probes, so that the facts outlive those nodes."""
        reached = FactKey(FactKind.SERVER_REACHED, registry)
        if not self.facts.own(reached) and await self.facts.lookup(reached):
            self.facts.publish(reached, Fact(0))
        if self.contact(registry, latest) is Contact.COMPLETED:
            return
        if (shared := await self.facts.lookup(FactKey(FactKind.PROGRESS, registry))) is not None:
            self._raise_contact(registry, shared.version)
        # Release 0.3.0 saved no progress.
        elif await self.facts.lookup(FactKey(FactKind.REACHED, registry)) is not None:
            self._raise_contact(registry, Contact.RESPONDED)

    async def _is_recorded(self, key: FactKey) -> bool:
        """Return whether any node has a fact that never changes. A local copy saves the lookup."""
        return (self.facts.known(key) or await self.facts.lookup(key)) is not None

    def _raise_contact(self, registry: str, contact: int) -> None:
        key = FactKey(FactKind.PROGRESS, registry)
        if contact > (self.facts.own(key) or Fact(0)).version:
            self.facts.publish(key, Fact(int(contact)))


def _root_key(registry: str, host: ProbeResult) -> FactKey:
    """Return the key of the fact that a host has responded to `GET /v2/` as a registry does."""
    return FactKey(FactKind.SERVER_REACHED, f"{registry} at {host.endpoint and host.endpoint.url}/")
