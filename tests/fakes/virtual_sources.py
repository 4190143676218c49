"""Uses the global state of a `virtual_swarm` to check whether a node could have read from a peer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from fakes.virtual_node import REGISTRY, Fetch, VirtualNode
from spegel_gossip.routing.swarm.rollout import SILENCE_TIMEOUT

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

GROWING_INTERVAL: Final = 2.0
"""Seconds after its last write for which a partial copy counts as growing."""

ANSWER_DELAY: Final = 0.001
"""Seconds between an owner's decision and the check of that decision."""


def has_source(swarm: VirtualSwarm, asker: VirtualNode, asked: Fetch) -> bool:
    """Return whether the requester had a usable source that had not failed it.

    An owner knows of a partial copy only from recent reports, which a partition blocks. It knows of a
    complete copy once the advertisement has arrived.
    """
    blob, asking = asked.blob, asked.request.lease_request
    decider = "" if asking is None else asking.owner
    rollout = swarm.owners[decider].rollouts.get(swarm.keys[blob]) if decider else None
    known = None if rollout is None else rollout.receivers.get(asker.name)
    # The owner remembers sources that failed before the node's last request or restart.
    if rollout is not None and rollout.bypasser == asker.name:
        return False
    given_up = set() if known is None else {*known.failed}
    for node in swarm.nodes.values():
        fetch = node.fetches.get(blob)
        if node is asker or fetch is None or swarm.is_cut(asker.name, node.name) or node.name in given_up:
            continue
        told_at, told = swarm.reported.get((decider, node.name, swarm.keys[blob]), (float("-inf"), 0))
        is_known = ANSWER_DELAY < swarm.now - told_at < SILENCE_TIMEOUT and node.can_serve_partial
        has_more = not node.downloads.is_abandoned(swarm.digests[blob], fetch.offset)
        is_ahead = told > asked.offset and is_known and has_more
        is_recorded = node.name in swarm.holders[blob] and (decider, node.name, blob) not in swarm.untold
        if is_recorded or (is_ahead and _is_fed(swarm, node.name, blob)):
            return True
    return False


def _is_fed(swarm: VirtualSwarm, name: str, blob: int) -> bool:
    """Return whether a node's chain of sources leads to the registry or a complete copy."""
    for _ in swarm.nodes:
        fetch = swarm.nodes[name].fetches[blob]
        if fetch.is_done or fetch.source == REGISTRY:
            return fetch.is_done or fetch.arrived_at + GROWING_INTERVAL > swarm.now
        if not fetch.source or swarm.is_cut(name, fetch.source):
            return False
        name = fetch.source
    return False
