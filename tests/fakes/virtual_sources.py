"""From whom a node of a `virtual_swarm` could have read, as only an onlooker knows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from fakes.virtual_node import REGISTRY, Fetch, VirtualNode
from spegel_gossip.routing.swarm.rollout import SILENCE_TIMEOUT

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

GROWING_INTERVAL: Final = 2.0
"""Seconds since its last step for which a copy counts as growing, where it is asked who had something."""

ANSWER_DELAY: Final = 0.001
"""Seconds since an owner decided, when what it decided is looked at."""


def has_source(swarm: VirtualSwarm, asker: VirtualNode, asked: Fetch) -> bool:
    """Return whether a node could be read from that did not fail the asker yet.

    An owner knows of a growing copy what it was told of late, and nothing where one of the two was cut off.
    Of a whole one it knows once the record has come.
    """
    blob, asking = asked.blob, asked.request.lease_request
    decider = "" if asking is None else asking.owner
    rollout = swarm.owners[decider].rollouts.get(swarm.keys[blob]) if decider else None
    known = None if rollout is None else rollout.receivers.get(asker.name)
    # What failed it before its last request, or before a restart, its owner remembers.
    if rollout is not None and rollout.bypasser == asker.name:
        return False
    given_up = set() if known is None else {*known.failed}
    for node in swarm.nodes.values():
        fetch = node.fetches.get(blob)
        if node is asker or fetch is None or swarm.is_cut(asker.name, node.name) or node.name in given_up:
            continue
        told_at, told = swarm.reported.get((decider, node.name, swarm.keys[blob]), (float("-inf"), 0))
        is_known = ANSWER_DELAY < swarm.now - told_at < SILENCE_TIMEOUT and node.can_serve_partial
        has_more = not node.downloads.is_given_up(swarm.digests[blob], fetch.offset)
        is_ahead = told > asked.offset and is_known and has_more
        is_recorded = node.name in swarm.holders[blob] and (decider, node.name, blob) not in swarm.untold
        if is_recorded or (is_ahead and _is_fed(swarm, node.name, blob)):
            return True
    return False


def _is_fed(swarm: VirtualSwarm, name: str, blob: int) -> bool:
    """Return whether bytes of a blob reach a node: from the registry, or in the end from a whole copy."""
    for _ in swarm.nodes:
        fetch = swarm.nodes[name].fetches[blob]
        if fetch.is_done or fetch.source == REGISTRY:
            return fetch.is_done or fetch.arrived_at + GROWING_INTERVAL > swarm.now
        if not fetch.source or swarm.is_cut(name, fetch.source):
            return False
        name = fetch.source
    return False
