"""Counts the cluster's images in use that lack outage cover, for a metric.

The count is that of `images --in-use --uncovered`, so it asks no registry. Only the first member by name
counts, and only while its metrics are scraped.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NoReturn

import trio

from spegel_gossip.diagnostics.cluster.view import ClusterView
from spegel_gossip.diagnostics.cover import CoverGap
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy

FIRST_COUNT_DELAY: Final = 60.0
"""Seconds in which a new mirror finds the other members, and publishes its images."""

MIN_COUNT_INTERVAL: Final = 300.0

INTERVAL_PER_MEMBER: Final = 3.0
"""Seconds between counts for each member whose list is merged, so that a large cluster costs no more."""

MAX_DOUBTFUL_INTERVAL: Final = 900.0
"""Seconds for which a count stands if it lacks a member. The alert for lost cover waits for longer."""

_USUAL_GAPS: Final = {
    (CoverGap.PRIVATE.value, ResolvePolicy.PUBLIC.value): 0,
    (CoverGap.NO_LOGIN.value, ResolvePolicy.LOGIN.value): 0,
}
"""These series tell a count of zero from no count."""


class CoverCount:
    def __init__(self, view: ClusterView, policy_of: Callable[[Reference], ResolvePolicy]) -> None:
        self._view = view
        self._policy_of = policy_of
        self._counts: Mapping[tuple[str, str], int] = {}
        self._is_read = trio.Event()

    def read(self) -> Mapping[tuple[str, str], int]:
        """Return the latest count by cause and resolve policy, which is empty on all members but one."""
        if not self._view.is_first_member():
            self._counts = {}
        else:
            self._is_read.set()
        return self._counts

    async def run(self) -> NoReturn:
        await trio.sleep(FIRST_COUNT_DELAY)
        while True:
            self._is_read = trio.Event()
            await self._is_read.wait()
            catalog = await self._view.images({"in_use": "1", "uncovered": "1"})
            # A tag that has moved has a row for each of its images.
            causes = {row["name"]: row["cause"] for row in catalog["images"]}
            gaps = ((cause, self._policy_of(Reference.parse(name)).value) for name, cause in causes.items())
            self._counts = _USUAL_GAPS | Counter(gaps)
            interval = max(MIN_COUNT_INTERVAL, catalog["members"] * INTERVAL_PER_MEMBER)
            is_doubtful = catalog["missing"] or catalog["unreachable"]
            await trio.sleep(min(interval, MAX_DOUBTFUL_INTERVAL) if is_doubtful else interval)
