"""Lets nodes on 0.10.0 and earlier copy from this one during an upgrade.

They ask a holder for permission every 10 s, and do not give way to pulls as followers do. So a holder admits
only a few of them at once.
"""

from __future__ import annotations

import math
from http import HTTPStatus
from typing import Final

import trio

from spegel_gossip.net.wire.server import PeerExchange, PeerRequest

PERMIT_PATH: Final = "/spares/grant"

PERMIT_INTERVAL: Final = 5.0
"""Seconds after one node's permit in which no other gets one."""


class Permits:
    def __init__(self) -> None:
        self._reader, self._until = "", -math.inf

    async def serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        now = trio.current_time()
        if is_permitted := request.sender == self._reader or now >= self._until:
            self._reader, self._until = request.sender, now + PERMIT_INTERVAL
        status = HTTPStatus.OK if is_permitted else HTTPStatus.TOO_MANY_REQUESTS
        await exchange.respond(status.value, sealed=True)
