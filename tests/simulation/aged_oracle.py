"""Runs an aged story with shrunk tables, and adds the rules that only a long story can judge.

The usual oracle excuses a pull once a node has gone or an image has been removed, because several faults may
overlap there. In an aged story each event has time to settle, so what the cluster has learnt must last.
"""

import math
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock

from simulation.faults import overlap, registry_faults
from simulation.oracle import SPREAD_SECONDS, judge
from simulation.registry import Catalog
from simulation.scenario import Import, NodeFault, Push
from simulation.verdict import GROWS, NO_COVER, WRONG, Finding
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.util.bounded import BoundedTable

ENTRIES = 8
"""The room in every `BoundedTable`. One pull needs four entries, and five nodes run at once."""

LIMITS = {
    "swim.member_order.MIN_LENGTH_TO_TIDY": 4,
    "routing.lookup.facts.MAX_DURABLE_FACTS": 4,
    "routing.lookup.holdings.RECENT_RECORDS": ENTRIES,
    "ledger.attempts.MAX_UNFINISHED_PULLS": 6,
    "transfer.cpu_history.MAX_INTERVALS": ENTRIES,
    "diagnostics.cluster.speed.MAX_TIMED_PULLS": 4,
    "diagnostics.cluster.early_pulls.NEW_NODE_AGE": 10,
    "routing.directory.shard.GONE_HOLDER_INTERVAL": 20,
    "routing.directory.shard.FORMER_OWNER_INTERVAL": 20,
    "routing.directory.shard.TOMBSTONE_INTERVAL": 20,
    "routing.directory.membership.MAX_REMEMBERED_RINGS": 3,
    "node.membership.SwimConfig": partial(SwimConfig, max_members=ENTRIES),
}
"""The other tables that age fills. Some are bounded by time."""

GROWTH, SLACK = 1.25, 5
"""In the second half of the story, a count may grow by this factor, and by this number besides."""

FLUCTUATING = {"Holder.records", "Holder.rounds", "Shard._by_key", "NonceCache._seconds", "Ring._free"}
"""These follow what the workers happen to hold, the last minute's requests, or the latest departures."""


@contextmanager
def shrunk_tables():
    def make(self, limit, make=BoundedTable.__init__):
        make(self, min(limit, ENTRIES))

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(BoundedTable, "__init__", make))
        for name, value in LIMITS.items():
            stack.enter_context(mock.patch(f"spegel_gossip.{name}", value))
        yield


def judge_aged(scenario):
    with shrunk_tables():
        verdict = judge(scenario)
    judged = {finding.position for finding in verdict.findings}
    history = _History(verdict)
    for position in sorted(verdict.mirrored.pulls.keys() - judged):
        verdict.findings += history.findings(position)
    verdict.findings += _growth(verdict.mirrored.footprints)
    return verdict


class _History:
    def __init__(self, verdict):
        self._scenario, self._run, self._catalog = verdict.scenario, verdict.mirrored, Catalog()

    def findings(self, position):
        pull, attempts = self._scenario.events[position], self._run.pulls[position]
        latest, last = self._latest_digest(pull), attempts[-1]
        text = f"n{pull.node} pulls {pull.name} at {pull.at:g} s: "
        if last.is_resolved_by_mirror and last.digest not in {None, latest} and latest is not None:
            yield Finding(WRONG, "the cluster has forgotten", text + "the tag rolls back", position)
        elif last.digest is None and self._is_covered(pull) and self._is_held(position, latest):
            text += f"a node holds the image, but attempt {len(attempts)} fails ({last.error})"
            yield Finding(NO_COVER, "the cluster has forgotten", text, position)

    def _latest_digest(self, pull):
        """Return the image that the registry last returned to any node before a pull, or else the import."""
        known = [
            (attempts[-1].started_at, attempts[-1].digest)
            for position, attempts in self._run.pulls.items()
            if self._scenario.events[position].name == pull.name
            if attempts[-1].digest and not attempts[-1].is_resolved_by_mirror
            if attempts[-1].ended_at + SPREAD_SECONDS < pull.at
        ]
        known += [
            (-math.inf, self._catalog.build(one.image).root["digest"])
            for one in self._scenario.all(Import)
            if one.image.name == pull.name and one.at + SPREAD_SECONDS < pull.at
        ]
        return max(known, default=(0, None))[1]

    def _is_covered(self, pull):
        if any(one.image.name == pull.name for one in self._scenario.all(Import)):
            return True
        pushed = [one.image for one in self._scenario.all(Push) if one.at < pull.at]
        is_private = any(one.is_private for one in (*self._scenario.images, *pushed) if one.name == pull.name)
        has_cover = "resolve-policy" in dict(self._scenario.settings) or not is_private
        return has_cover and any(
            overlap(fault, pull.at, pull.at + 1) and not (fault.kind == 429 and is_private)
            for fault in registry_faults(self._scenario, pull)
        )

    def _is_held(self, position, digest):
        start, end = self._scenario.events[position].at, self._run.pulls[position][-1].ended_at
        absent = {one.node for one in self._scenario.all(NodeFault) if overlap(one, start, end)}
        return any(held == digest for node, held in self._run.holders[position].items() if node not in absent)


def _growth(footprints):
    if len(footprints) < 2:
        return
    before, after = ({"idle packets": one.packets, **one.entries} for one in footprints[-2:])
    for name, count in after.items():
        if count > GROWTH * before.get(name, 0) + SLACK and name not in FLUCTUATING:
            yield Finding(GROWS, name, f"from {before.get(name, 0)} to {count} in the story's second half")
