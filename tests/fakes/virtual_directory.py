"""A fake directory and membership view for one node of a `virtual_swarm`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.routing.directory.messages import MAX_HOLDERS_ANSWERED, KeyResult
from spegel_gossip.swim.names import name_hash

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

OWNERS: Final = 3
"""Number of ring owners per blob."""


class VirtualDirectory:
    """A directory without delays: it knows each blob's holders and which peers are reachable."""

    def __init__(self, swarm: VirtualSwarm, name: str) -> None:
        self.name = name
        self._swarm = swarm

    @property
    def members(self) -> Mapping[str, str]:
        return self._swarm.zones

    def name_of(self, hashed: int) -> str | None:
        return self._swarm.names.get(hashed)

    def owners(self, key: PackedKey) -> tuple[str, ...]:
        return tuple(self._swarm.ring_of(self._swarm.blob_of[key])[:OWNERS])

    def live_owners(self, key: PackedKey) -> tuple[str, ...]:
        return tuple(self._swarm.owners_of(self._swarm.blob_of[key], self.name))

    def former_owner(self, key: PackedKey, now: float) -> str | None:
        return None

    def has_advertised(self, key: PackedKey, *, to: str = "") -> bool:
        fetch = self._swarm.nodes[self.name].fetches.get(self._swarm.blob_of[key])
        return fetch is not None and fetch.is_done

    def lookup_locally(self, key: PackedKey, now: float, unix_ms: int) -> KeyResult:
        swarm = self._swarm
        number = swarm.blob_of[key]
        reported = [
            one
            for one in swarm.holders[number]
            if (self.name, one, number) not in swarm.blocked_advertisements
        ]
        held = [one for one in reported if one != self.name and not swarm.is_cut(self.name, one)]
        if len(held) > MAX_HOLDERS_ANSWERED:
            held = swarm.rng.sample(held, MAX_HOLDERS_ANSWERED)
        holders = tuple(name_hash(one) for one in held)
        return KeyResult(is_young=False, has_same_view=True, holders=holders, size=swarm.sizes[number])
