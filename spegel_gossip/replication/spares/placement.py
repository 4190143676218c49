"""Decides which nodes store an image's spares (extra copies made for `--min-copies`).

Every holder of an image evaluates the same rules, so there is no leader. Members are ranked per image by
rendezvous hashing. Existing copies always take precedence, so a change of membership moves nothing. This
module uses no I/O, clock or randomness.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

type Zones = Mapping[str, str]
"""Maps each member's name to its zone, or to an empty string if the zone is unknown."""

MAX_COUNTED_COPIES: Final = 64
"""Once this many nodes have pulled an image, no extra copies of it are made.

A query for the nodes that have an image returns at most this many. If the list is cut off, a zone could
wrongly appear to have no copy.
"""

REMOVAL_BACKOFFS: Final = (1_800.0, 86_400.0, 604_800.0)
"""Seconds for which an image is not copied again after its first, second and any further removal."""

SHORT_LIFE: Final = 900.0
"""Seconds within which a kubelet that keeps no unused images removes a spare. It collects every 300 s."""

_MIXER: Final = 0x9E3779B97F4A7C15
"""An odd constant for multiplicative hashing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Copies:
    """The names of the nodes that store an image, grouped by the kind of copy that they have."""

    own: frozenset[str] = frozenset()
    """Nodes that pulled or imported the image and have all of its blobs."""

    spare: frozenset[str] = frozenset()

    users: frozenset[str] = frozenset()
    """Nodes that pulled or imported the image for their own use, whether or not they have all its layers."""

    related: frozenset[str] = frozenset()
    """Nodes that already have the image's manifest, possibly under a different image name.

    They probably have its layers too, so they are the cheapest places for a new copy.
    """

    passive: frozenset[str] = frozenset()
    """Nodes that have the complete image but do not replicate it, because they run without `--min-copies`."""

    @property
    def complete(self) -> frozenset[str]:
        return self.own | self.spare


def removal_backoff(removals: int) -> float:
    return REMOVAL_BACKOFFS[min(removals, len(REMOVAL_BACKOFFS)) - 1]


def ranked(key: str, names: Iterable[str]) -> list[str]:
    """Sort member names by their rendezvous hash for `key`. Every node computes the same order."""
    seed = _hash(key)
    return sorted(names, key=lambda name: (_hash(name) ^ seed) * _MIXER % 2**64)


def choose(wanted: int, holders: Zones, candidates: Sequence[str], zones: Zones) -> list[str]:
    """Choose the `candidates` that should receive a copy of an image, in addition to its current `holders`.

    The goal is `wanted` copies, each in a different zone if possible. Candidates in a zone without a copy are
    chosen first. Otherwise, earlier candidates are preferred.
    """
    chosen: list[str] = []
    covered = set(holders.values()) - {""}
    for name in candidates:
        if len(covered) >= wanted:
            break
        if zones[name] and zones[name] not in covered:
            chosen.append(name)
            covered.add(zones[name])
    missing = max(0, wanted - len(holders) - len(chosen))
    return chosen + [name for name in candidates[:wanted] if name not in chosen][:missing]


@dataclass(slots=True, kw_only=True)
class Placement:
    """Decides when this node should request or delete an extra copy of one image for `--min-copies`.

    The node acts only after there have been too few or too many copies for `delay` seconds. A brief restart
    of another node therefore causes no copying.

    If live nodes keep losing their new spares, the next node would lose its spare too. After `wanted` such
    losses, each further one delays the next copy, until enough spares have lasted.
    """

    node: str
    key: str
    wanted: int
    delay: float
    created_at: float

    copies: Copies = field(default_factory=Copies, init=False)
    _holders: dict[str, str] = field(default_factory=dict, init=False)
    """The zone of each node with a copy. A needed copy that disappears stays listed for `delay` seconds."""

    _missing_since: dict[str, float] = field(default_factory=dict, init=False)
    _surplus_since: float | None = field(default=None, init=False)
    _spare_since: dict[str, float] = field(default_factory=dict, init=False)
    _losses: int = field(default=0, init=False)
    _resume_at: float = field(default=-math.inf, init=False)

    def observe(self, copies: Copies, zones: Zones, now: float) -> None:
        """Record which nodes now have a copy of the image. Only live members (the keys of `zones`) count."""
        own, spare = (frozenset(zones.keys() & names) for names in (copies.own, copies.spare))
        self.copies = copies = replace(copies, own=own, spare=spare)
        missing = {
            name: self._missing_since.get(name, now) for name in self._holders.keys() - copies.complete
        }
        before, self._holders = self._holders, {name: zones[name] for name in copies.complete}
        # A lookup returns only a sample of many holders, so an absence counts only if the rest are too few.
        is_short = len(own) < MAX_COUNTED_COPIES and not self._has_enough(zones)
        self._missing_since = {name: at for name, at in missing.items() if is_short and now - at < self.delay}
        self._holders |= {name: before[name] for name in self._missing_since}
        self._count_losses(missing, zones, now)
        # Only visible copies can make a spare surplus.
        needed = choose(self.wanted, {name: zones[name] for name in own}, ranked(self.key, spare), zones)
        if self.node not in spare or (self.node in needed and len(own) < MAX_COUNTED_COPIES):
            self._surplus_since = None
        elif self._surplus_since is None:
            self._surplus_since = now

    def _count_losses(self, missing_since: Mapping[str, float], zones: Zones, now: float) -> None:
        for name in self._spare_since.keys() - self._holders.keys():
            lifetime = missing_since[name] - self._spare_since.pop(name)
            if name in zones and lifetime < SHORT_LIFE and not self._has_enough(zones):
                self._losses += 1
                if self._losses > self.wanted:
                    self._resume_at = now + removal_backoff(self._losses - self.wanted)
        self._spare_since = dict.fromkeys(self.copies.spare, now) | self._spare_since
        have_lasted = all(now - since >= SHORT_LIFE for since in self._spare_since.values())
        if self._losses and have_lasted and not self._missing_since and self._has_enough(zones):
            self._losses, self._resume_at = 0, -math.inf

    def _has_enough(self, zones: Zones) -> bool:
        covered = set(self._holders.values()) - {""}
        is_spread = len(covered) >= self.wanted or set(zones.values()) <= covered | {""}
        return is_spread and len(self._holders) >= self.wanted

    def is_backing_off(self, now: float) -> bool:
        return now < self._resume_at

    def is_settled(self, now: float) -> bool:
        """Return whether the copies are stable, so that they can be checked less often."""
        return now - self.created_at >= self.delay and not self._missing_since and self._surplus_since is None

    def is_surplus(self, now: float) -> bool:
        return self._surplus_since is not None and now - self._surplus_since >= self.delay

    def is_coordinator(self, now: float) -> bool:
        """Return whether this node is responsible for asking peers to store more copies of the image.

        Nodes that pulled the image are preferred over nodes that only store an extra copy. This keeps the
        coordinator the same while copies are being made, so that no copy is requested twice.
        """
        copies = self.copies
        eligible = (copies.own - copies.passive) or copies.spare or (copies.users - copies.passive)
        first = ranked(self.key, eligible)[:1]
        return first == [self.node] and now - self.created_at >= self.delay

    def targets(
        self,
        zones: Zones,
        now: float,
        *,
        pending: Collection[str] = (),
        is_excluded: Callable[[str], bool] = lambda _name: False,
    ) -> list[str]:
        """Return the members to ask for a spare. Those in `pending` have agreed already, and come first."""
        if len(self.copies.own) >= MAX_COUNTED_COPIES or not self.is_coordinator(now):
            return []
        if self._has_enough(zones) or self.is_backing_off(now):
            return []
        free = {name for name in zones if name not in self._holders and not is_excluded(name)}
        groups = free & set(pending), free & self.copies.related, free
        candidates = dict.fromkeys(name for group in groups for name in ranked(self.key, group))
        return choose(self.wanted, self._holders, list(candidates), zones)


@lru_cache(maxsize=16_384)
def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())
