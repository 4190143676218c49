"""The order in which members are chosen for probes and gossip."""

import random
from collections.abc import Callable

MIN_LENGTH_TO_TIDY = 64
"""Minimum length of the member list before `insert` removes dead and other ineligible members."""


class MemberOrder:
    """Iterates over the members round robin, in a random order that is reshuffled after each pass.

    New members are inserted at a random position. Round robin guarantees that a failed member is probed
    within two passes, which independent random choices would not (SWIM section 4.3).
    """

    def __init__(self, is_candidate: Callable[[str], bool], *, rng: random.Random) -> None:
        self._is_candidate = is_candidate
        self._rng = rng
        self._names: list[str] = []
        self._known: dict[str, None] = {}
        self._next = 0
        self._prune_at = MIN_LENGTH_TO_TIDY

    def __len__(self) -> int:
        return len(self._names)

    def insert(self, name: str) -> None:
        """Insert a member at a random position, unless it is already listed."""
        if name in self._known:
            return
        if len(self._names) >= self._prune_at:
            self._prune()
        self._known[name] = None
        at = self._rng.randint(0, len(self._names))
        self._names.insert(at, name)
        if at < self._next:
            # Keep the cursor on the same member, so that none is skipped or repeated.
            self._next += 1

    def next_member(self) -> str | None:
        """Return the name of the next member to contact, or None if no member passes `is_candidate`."""
        for _ in range(2):
            while self._next < len(self._names):
                name = self._names[self._next]
                self._next += 1
                if self._is_candidate(name):
                    return name
            self._prune()
            self._rng.shuffle(self._names)
            self._next = 0
        return None

    def _prune(self) -> None:
        """Remove the members that fail `is_candidate`, so that the list does not grow without bound."""
        visited = [name for name in self._names[: self._next] if self._is_candidate(name)]
        remaining = [name for name in self._names[self._next :] if self._is_candidate(name)]
        self._names, self._next = visited + remaining, len(visited)
        self._known = dict.fromkeys(self._names)
        self._prune_at = max(MIN_LENGTH_TO_TIDY, 2 * len(self._names))
