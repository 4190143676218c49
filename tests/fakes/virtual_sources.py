"""Uses the global state of a `virtual_swarm` to check whether a node could have read from a peer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from fakes.virtual_node import REGISTRY, Fetch, VirtualNode
from spegel_gossip.routing.swarm.rollout import SILENCE_TIMEOUT

if TYPE_CHECKING:
    from fakes.virtual_swarm import VirtualSwarm

GROWING_INTERVAL: Final = 2.0
"""Seconds after its last write for which a partial copy counts as growing."""

RESPONSE_DELAY: Final = 0.001
"""Seconds between an owner's decision and the check of that decision."""


def has_source(swarm: VirtualSwarm, requester: VirtualNode, download: Fetch) -> bool:
    """Return whether the requester had a usable source that had not failed it.

    An owner knows of a partial copy only from recent reports, which a partition blocks. It knows of a
    complete copy once the advertisement has arrived.
    """
    blob, lease_request = download.blob, download.request.lease_request
    decider = "" if lease_request is None else lease_request.owner
    rollout = swarm.owners[decider].rollouts.get(swarm.keys[blob]) if decider else None
    known = None if rollout is None else rollout.receivers.get(requester.name)
    # The owner remembers sources that failed before the node's last request or restart.
    if rollout is not None and rollout.bypasser == requester.name:
        return False
    failed = set() if known is None else {*known.failed}
    for node in swarm.nodes.values():
        fetch = node.fetches.get(blob)
        if (
            node is requester
            or fetch is None
            or swarm.is_cut(requester.name, node.name)
            or node.name in failed
        ):
            continue
        reported_at, reported = swarm.reported.get((decider, node.name, swarm.keys[blob]), (float("-inf"), 0))
        is_known = RESPONSE_DELAY < swarm.now - reported_at < SILENCE_TIMEOUT and node.can_serve_partial
        has_more = not node.downloads.is_abandoned(swarm.digests[blob], fetch.offset)
        is_ahead = reported > download.offset and is_known and has_more
        is_recorded = (
            node.name in swarm.holders[blob]
            and (decider, node.name, blob) not in swarm.blocked_advertisements
        )
        if is_recorded or (is_ahead and _has_live_root(swarm, node.name, blob)):
            return True
    return False


def _has_live_root(swarm: VirtualSwarm, name: str, blob: int) -> bool:
    """Return whether a node's chain of sources leads to the registry or a complete copy."""
    for _ in swarm.nodes:
        fetch = swarm.nodes[name].fetches[blob]
        if fetch.is_done or fetch.source == REGISTRY:
            return fetch.is_done or fetch.arrived_at + GROWING_INTERVAL > swarm.now
        if not fetch.source or swarm.is_cut(name, fetch.source):
            return False
        name = fetch.source
    return False
