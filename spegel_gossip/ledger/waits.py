"""Finds out whether a pull has waited longer for its peers or for the registry.

Bytes do not show that: a pull that leaves a slow peer gets most of them from the registry.
"""

from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

from spegel_gossip.ledger.downloads import REGISTRY, DownloadRecord
from spegel_gossip.ledger.pulls import PullRecord


class _Wait(NamedTuple):
    began_at: float
    ended_at: float


def slowest_senders(pull: PullRecord, now: float) -> list[str]:
    """Return the senders of the slowest blob from peers, or none if the registry has taken longer."""
    senders = pull.senders
    for_peers = {
        blob: _wait_for_peers(blob, now) for blob in pull.blobs if any(blob.sources[one] for one in senders)
    }
    if not for_peers:
        return []
    peers_ended_at = max(wait.ended_at for wait in for_peers.values())
    for_registry: list[_Wait] = []
    for blob in (one for one in pull.blobs if one.sources[REGISTRY]):
        whole = _whole_wait(blob, now)
        if relayed := for_peers.get(blob):
            for_registry += [_Wait(whole.began_at, relayed.began_at), _Wait(relayed.ended_at, whole.ended_at)]
        elif blob.gave_way:
            # A node that gives way may not ask the registry until its peers have sent the other blobs.
            for_registry.append(_Wait(max(whole.began_at, peers_ended_at), whole.ended_at))
        else:
            for_registry.append(whole)
    # A blob's record also has the requests of an earlier pull that did not finish the blob.
    seconds = partial(_seconds, since=pull.started_at)
    if seconds(for_registry) > seconds(for_peers.values()):
        return []
    slowest = max(for_peers, key=lambda blob: seconds([for_peers[blob]]))
    return [peer for peer in senders if slowest.sources[peer]]


def _whole_wait(blob: DownloadRecord, now: float) -> _Wait:
    return _Wait(blob.started_at, blob.updated_at if blob.is_stored else now)


def _wait_for_peers(blob: DownloadRecord, now: float) -> _Wait:
    if not blob.sources[REGISTRY]:
        return _whole_wait(blob, now)
    return _Wait(blob.relayed_since, now if blob.is_relayed else blob.relayed_until)


def _seconds(waits: Iterable[_Wait], *, since: float) -> float:
    """Return the time after `since` that the waits cover. Parallel downloads count once."""
    total, covered_until = 0.0, since
    for began_at, ended_at in sorted(waits):
        total += max(0.0, ended_at - max(began_at, covered_until))
        covered_until = max(covered_until, ended_at)
    return total
