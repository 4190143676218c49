"""Collects the directory's information about a blob or tag for diagnostic commands such as `explain`."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, replace

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import Key, PackedKey, pack_key, unpack_key_untrusted
from spegel_gossip.interfaces.routing import Purpose, Router
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.messages import DownloadProgress, KeyResult, SwarmState, TagVersion
from spegel_gossip.routing.lookup.queries import DirectoryClient


@dataclass(frozen=True, slots=True)
class OwnerView:
    """The response of one of a key's ring owners to a diagnostic lookup."""

    name: str
    has_answered: bool
    is_young: bool
    """Whether the responding node may still lack records for the key, because membership just changed."""
    has_same_view: bool
    """Whether the responder's hash ring and the local ring assign the key to the same nodes."""
    holders: tuple[str, ...]
    hidden: tuple[str, ...] = ()
    """The nodes that are temporarily left out of lookup results because they returned 404 for the blob."""


@dataclass(frozen=True, slots=True)
class HolderView:
    """A node that the directory lists as having all or part of the requested content."""

    name: str
    zone: str
    is_complete: bool


@dataclass(frozen=True, slots=True)
class AdviceView:
    """Where this node would fetch a blob from, if containerd requested it now."""

    sources: tuple[str, ...]
    must_wait: bool
    """Whether the download would have to wait until a peer can serve the blob.

    If this is False and `sources` is empty, the blob would be downloaded from the registry.
    """
    why: str


@dataclass(frozen=True, slots=True)
class KeyView:
    """The directory's current information about a blob or tag, merged from all of its ring owners."""

    key: Key
    owners: tuple[OwnerView, ...]
    holders: tuple[HolderView, ...]
    size: int
    digest: str = ""
    """The newest digest known for the tag. Empty if none is known, or if the key is a blob."""
    observed_at: float = 0.0
    """The Unix time at which the upstream registry last resolved the tag to `digest`, or 0 if unknown."""
    versions: tuple[TagVersion, ...] = ()
    """All digests that nodes advertise for the tag, newest first. Several mean that the nodes disagree."""
    purged_at: float = 0.0
    """The Unix time at which an operator purged the tag, or 0 if no purge is in effect."""
    arrivals: tuple[DownloadProgress, ...] = ()
    """The downloads of the blob that are in progress across the cluster.

    The download from the upstream registry comes first, then those that have received the most bytes.
    """
    name_of: Callable[[int], str | None] = lambda _hash: None
    """Maps the hash of a node's name to the name, or to None if the node is unknown."""
    waiting: int = 0
    """The number of nodes that are waiting to be assigned a download source for the blob."""
    advice: AdviceView | None = None
    """Where the local node would download the blob from, according to the blob's ring owner."""


@dataclass(frozen=True, slots=True)
class PurgeView:
    """The result of the `purge` command: how many members confirmed that they forgot a tag's digests."""

    name: TagName
    at: float
    """The Unix time of the purge. Nodes discard the tag's digests that were resolved at or before then."""
    members: int
    """The number of members, including this node."""
    told: int
    """The number of members that have acknowledged the purge."""


async def survey(
    key: Key, directory: Directory, directory_client: DirectoryClient, *, zone_of: Callable[[str], str]
) -> KeyView:
    """Query all ring owners of a key concurrently, and merge the responses that arrive within one second."""
    packed = pack_key(key)
    owners = directory.owners(packed)
    answers: dict[str, KeyResult | None] = {}

    async def query(owner: str) -> None:
        answers[owner] = await directory_client.query_owner(packed, owner)

    async with trio.open_nursery() as nursery:
        for owner in owners:
            nursery.start_soon(query, owner)
    views = tuple(_view(owner, answers[owner], directory) for owner in owners)
    responses = [answer for owner in owners if (answer := answers[owner]) is not None]
    named = [answer for answer in responses if answer.digest is not None]
    newest = max(named, key=lambda answer: answer.observed_at_ms, default=None)
    complete = {name: None for view in views for name in view.holders}
    if directory.has_advertised(packed):
        # Owners omit the requester from the holders.
        complete[directory.name] = None
    swarm_states = [answer.swarm for answer in responses if answer.swarm is not None]
    arrivals = _merge_downloads(swarm_states, directory, complete)
    partial = _names((download.holder for download in arrivals if download.offset), directory)
    return KeyView(
        key=key,
        owners=views,
        holders=(
            *(HolderView(name, zone_of(name), is_complete=True) for name in sorted(complete)),
            *(HolderView(name, zone_of(name), is_complete=False) for name in sorted(partial)),
        ),
        size=max((answer.size for answer in responses), default=0),
        digest="" if newest is None or newest.digest is None else _digest_text(newest.digest),
        observed_at=0.0 if newest is None else newest.observed_at_ms / 1000,
        versions=_tag_versions(responses),
        purged_at=max((answer.purged_at_ms for answer in responses), default=0) / 1000,
        arrivals=arrivals,
        name_of=directory.name_of,
        waiting=max((state.waiting for state in swarm_states), default=0),
        advice=_advice(responses, directory),
    )


async def preview(
    digest: Digest, advice: AdviceView | None, router: Router, *, can_reach: Callable[[str], bool]
) -> AdviceView:
    """Return where this node would fetch a blob from, without starting a fetch.

    `advice` is the recommendation of the node that coordinates the blob's downloads. It is returned if all
    peers in it are reachable. Otherwise, the peers that have the blob are looked up through `router`.

    Raises:
        RoutingError: no holder is available.
    """
    if advice is not None and all(map(can_reach, advice.sources)):
        return advice
    holders = (await router.lookup(digest, Purpose.READ)).holders
    return AdviceView(
        tuple(peer.name for peer in holders),
        must_wait=False,
        why="these peers have the blob, and would be tried in the order listed",
    )


def _advice(answers: Iterable[KeyResult], directory: Directory) -> AdviceView | None:
    for answer in sorted(answers, key=lambda answer: answer.is_young):
        if answer.swarm is not None and (advice := answer.swarm.advice) is not None:
            return AdviceView(_names(advice.sources, directory), advice.must_wait, advice.why)
    return None


def _view(owner: str, answer: KeyResult | None, directory: Directory) -> OwnerView:
    if answer is None:
        return OwnerView(owner, has_answered=False, is_young=False, has_same_view=False, holders=())
    return OwnerView(
        owner,
        has_answered=True,
        is_young=answer.is_young,
        has_same_view=answer.has_same_view,
        holders=_names(answer.holders, directory),
        hidden=_names(answer.hidden, directory),
    )


def _names(hashes: Iterable[int], directory: Directory) -> tuple[str, ...]:
    names = (directory.name_of(hashed) for hashed in hashes)
    return tuple(name for name in names if name is not None)


def _tag_versions(answers: Iterable[KeyResult]) -> tuple[TagVersion, ...]:
    """Merge the digests that the ring owners report for a tag, newest first."""
    merged: dict[PackedKey, TagVersion] = {}
    for version in (version for answer in answers for version in answer.versions):
        known = merged.get(version.digest, version)
        observed_at_ms = max(known.observed_at_ms, version.observed_at_ms)
        merged[version.digest] = TagVersion(
            version.digest, observed_at_ms, tuple({*known.holders, *version.holders})
        )
    return tuple(sorted(merged.values(), key=lambda version: (-version.observed_at_ms, version.digest)))


def _merge_downloads(
    swarm_states: Iterable[SwarmState], directory: Directory, complete: Container[str]
) -> tuple[DownloadProgress, ...]:
    """Merge several reports of a blob's running downloads into one entry per downloading node.

    The nodes in `complete` already have the whole blob, and are omitted.
    """
    merged: dict[int, DownloadProgress] = {}
    for arrival in (arrival for state in swarm_states for arrival in state.arrivals):
        name = directory.name_of(arrival.holder)
        if name is not None and name not in complete:
            known = merged.get(arrival.holder, arrival)
            # Two owners receive progress reports, but only the one that assigned the parent knows it.
            best = max(
                known, arrival, key=lambda download: (download.lease_age_ms is not None, download.offset)
            )
            merged[arrival.holder] = replace(best, parent=known.parent or arrival.parent)
    return tuple(
        sorted(
            merged.values(),
            key=lambda download: (download.lease_age_ms is None, -download.offset, download.holder),
        )
    )


def digest_of(packed: PackedKey | None) -> Digest | None:
    """Decode a digest received from a peer. Return None if it is missing or malformed."""
    try:
        digest = None if packed is None else unpack_key_untrusted(packed)
    except DecodeError:
        return None
    return digest if isinstance(digest, Digest) else None


def _digest_text(packed: PackedKey) -> str:
    return str(digest_of(packed) or "")
