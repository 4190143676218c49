"""Ends a login's test pulls once one is refused, because registries lock accounts.

The mirror never probes with made-up credentials either, because the registry could ban the node's address.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.probes.results import PROBE_WAIT
from spegel_gossip.resolving.outages.evidence import IDLE_TIMEOUT
from spegel_gossip.util.bounded import BoundedTable

REFUSAL_TTL: Final = 3_600.0
"""Seconds for which a refusal stands. A login may regain its rights, and have them for other images."""

MAX_TESTED_LOGINS: Final = 1_024
"""At the limit, the least recently tested login may be refused once more."""


@dataclass(slots=True)
class _Standing:
    do_guests_fail: bool
    refused_at: float = -math.inf
    tested_at: float = -math.inf
    first_test: tuple[float, trio.Event] | None = None
    """Until when other tests wait for the first of a series, and its end."""


class Refusals:
    def __init__(self) -> None:
        self._logins: BoundedTable[tuple[str, str], _Standing] = BoundedTable(MAX_TESTED_LOGINS)

    def accepted(self, registry: str, login_key: str) -> None:
        self._logins.pop((registry, login_key), None)

    async def is_refused(
        self, registry: str, login_key: str, test: Callable[[], Awaitable[bool]], *, do_guests_fail: bool
    ) -> bool:
        """Run a `test` that returns whether the login is refused, unless an earlier refusal stands.

        A refusal stands only while guests get the same kind of response, because a registry that has lost
        its database may refuse every login. The first test of a series runs alone.
        """
        standing, now, done = self._logins.get((registry, login_key)), trio.current_time(), trio.Event()
        if standing is None or standing.do_guests_fail != do_guests_fail:
            standing = _Standing(do_guests_fail)
        self._logins[registry, login_key] = standing
        is_idle, standing.tested_at = now - standing.tested_at >= IDLE_TIMEOUT, now
        try:
            if standing.first_test is None or is_idle:
                standing.first_test = now + PROBE_WAIT, done
            else:
                with trio.move_on_at(standing.first_test[0]):
                    await standing.first_test[1].wait()
            if now - standing.refused_at >= REFUSAL_TTL and await test():
                standing.refused_at = now
            return now - standing.refused_at < REFUSAL_TTL
        finally:
            done.set()
