"""Remembers which repositories are public, and which imported names also exist upstream.

A response proves something only about the host that sent it. Each fact that a 200 creates therefore names its
host, and counts only while hosts.toml lists that host. Only the registry itself can show that a repository is
public, because a cache may serve private images to anyone.
"""

from __future__ import annotations

from dataclasses import dataclass

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.routing import Facts
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.probes.results import EndpointsOf, ProbeOutcome, ProbeResult


@dataclass(frozen=True, slots=True)
class Access:
    facts: Facts
    endpoints_of: EndpointsOf

    async def is_public(self, name: Reference) -> bool:
        """Return whether the image's repository allowed anonymous access when a node last probed it."""
        public_at_ms, private_at_ms = await self._visibility(name)
        return public_at_ms > private_at_ms

    async def may_be_public(self, name: Reference, *, since_ms: int) -> bool:
        """Return whether a probe could prove public access, and no denial after `since_ms` stands."""
        public_at_ms, private_at_ms = await self._visibility(name)
        can_tell = any(one.shows_public_access for one in await self.endpoints_of(name.registry))
        return can_tell and private_at_ms <= max(public_at_ms, since_ms)

    async def surveyed_at_ms(self, name: Reference) -> int:
        """Return when a node last learned whether the repository is public, or 0."""
        return max(await self._visibility(name))

    async def record_visibility(self, name: Reference, result: ProbeResult, at_ms: int) -> None:
        """Publish whether the repository is public, outranking earlier facts even from a wrong clock."""
        if result.endpoint is not None and result.proves_public:
            key = _key(FactKind.PUBLIC, repository_of(name), result.endpoint)
        elif result.outcome is ProbeOutcome.DENIED and not result.is_block_page:
            key = FactKey(FactKind.PRIVATE, repository_of(name))
        else:
            return
        self.facts.publish(key, Fact(max(at_ms, await self.surveyed_at_ms(name) + 1)))

    async def is_listed(self, name: Reference) -> bool:
        """Return whether one of the registry's hosts had the name when a node last probed it."""
        listed_at_ms, unlisted_at_ms = await self._listing(name)
        return listed_at_ms > unlisted_at_ms

    async def record_listing(self, name: Reference, result: ProbeResult, at_ms: int) -> None:
        listed_at_ms, unlisted_at_ms = await self._listing(name)
        fact = Fact(max(at_ms, listed_at_ms + 1, unlisted_at_ms + 1))
        if result.endpoint is not None and result.outcome is ProbeOutcome.FOUND:
            self.facts.publish(_key(FactKind.LISTED, str(name), result.endpoint), fact)
        elif result.outcome is ProbeOutcome.NOT_FOUND and listed_at_ms > unlisted_at_ms:
            self.facts.publish(FactKey(FactKind.UNLISTED, str(name)), fact)

    async def _listing(self, name: Reference) -> tuple[int, int]:
        """Return when a probe last found the name at one of the registry's hosts, and when it was gone."""
        listed = [_key(FactKind.LISTED, str(name), one) for one in await self.endpoints_of(name.registry)]
        return await self._latest(listed), await self._latest([FactKey(FactKind.UNLISTED, str(name))])

    async def _visibility(self, name: Reference) -> tuple[int, int]:
        """Return when a probe last found the repository public, and when private."""
        repository = repository_of(name)
        endpoints = await self.endpoints_of(name.registry)
        public = [_key(FactKind.PUBLIC, repository, one) for one in endpoints if one.shows_public_access]
        return await self._latest(public), await self._latest([FactKey(FactKind.PRIVATE, repository)])

    async def _latest(self, keys: list[FactKey]) -> int:
        return max([fact.version for key in keys if (fact := await self.facts.lookup(key))], default=0)


def _key(kind: FactKind, subject: str, endpoint: RegistryEndpoint) -> FactKey:
    return FactKey(kind, f"{subject} at {endpoint.url}")
