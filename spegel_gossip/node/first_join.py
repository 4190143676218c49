"""Keeps a node unready from its first contact with a cluster until its ring has that cluster's members.

Lookups on a smaller ring go to the wrong owners, so a new node's first pulls would go to the registry.
"""

from typing import Final

import trio

from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.routing.directory.engine import Directory

RING_TIMEOUT: Final = 120.0
"""The most seconds for which joining keeps a node unready. A ring of 4,000 members takes 6 CPU seconds."""

CHECK_INTERVAL: Final = 0.02


class FirstJoin:
    def __init__(self, gossip: Gossip, directory: Directory) -> None:
        self._gossip, self._directory = gossip, directory
        self._is_over = False

    def is_pending(self) -> bool:
        """Return whether the node has found peers, but cannot look up their content yet."""
        return not self._is_over and self._gossip.live_count > 1

    async def run(self) -> None:
        await self._gossip.wait_for_peer()
        with trio.move_on_after(RING_TIMEOUT):
            while self._gossip.awaits_members:  # noqa: ASYNC110 - several tasks end an exchange
                await trio.sleep(CHECK_INTERVAL)
            # Later members do not count, or a cluster that keeps growing would keep this node unready.
            known, directory = set(self._directory.members), self._directory
            while (known := known - directory.ring.zones.keys()) & directory.members.keys():  # noqa: ASYNC110
                await trio.sleep(CHECK_INTERVAL)
        self._is_over = True
