"""Limits what one client can make this node ask of a registry. Images that the cluster holds cost no pull.

A client is an address, which may stand for all pods of a node.
"""

from collections import deque
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.bounded import BoundedTable

MAX_NAMES: Final = 100
NAME_INTERVAL: Final = 600.0
"""Different names within that many seconds. At the limit, a further name is left to the registry."""

MAX_PULLS: Final = 50
PULL_INTERVAL: Final = 6 * 3_600.0
"""Counted pulls within that many seconds, which is half of what Docker Hub allows without a login.

At the limit, an image that the cluster lacks is left to the registry.
"""

MAX_INDEXES: Final = 256
"""At the limit, a platform of the client's oldest index is checked like a new image, and may be declined."""


class Allowance:
    def __init__(self) -> None:
        self._asked_at: dict[Reference, float] = {}
        self._pulled_at: deque[float] = deque()
        self.indexes: BoundedTable[Digest, None] = BoundedTable(MAX_INDEXES)
        """The indexes that a sticky client has got from this node, and so cannot finish at the registry."""

    def take_name(self, name: Reference, now: float) -> bool:
        """Count a name that costs a request to the registry. Return False at the limit."""
        self._asked_at = {one: at for one, at in self._asked_at.items() if now < at + NAME_INTERVAL}
        if name not in self._asked_at and len(self._asked_at) >= MAX_NAMES:
            return False
        self._asked_at[name] = now
        return True

    def pulls_left(self, now: float) -> int:
        while self._pulled_at and now >= self._pulled_at[0] + PULL_INTERVAL:
            self._pulled_at.popleft()
        return MAX_PULLS - len(self._pulled_at)

    def take_pull(self, now: float) -> bool:
        """Count a manifest's download before it begins. Return False at the limit."""
        if not self.pulls_left(now):
            return False
        self._pulled_at.append(now)
        return True

    def return_pull(self) -> None:
        """Undo `take_pull` for a download that the registry does not count."""
        self._pulled_at.pop()
