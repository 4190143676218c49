"""What people can see of ring and directory; `survey` asks all owners of a key."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, replace

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.keys import Key, PackedKey, pack_key, unpack_key_untrusted
from spegel_gossip.routing.directory.messages import Arrival, KeyAnswer, Spreading
from spegel_gossip.routing.lookup.queries import DirectoryClient


@dataclass(frozen=True, slots=True)
class OwnerView:
    """What one owner of a key says, asked a moment ago."""

    name: str
    has_answered: bool
    is_young: bool
    """It joined lately and may not have been told of every holder yet."""
    has_same_view: bool
    """It sees the same owners as this node."""
    holders: tuple[str, ...]
    hidden: tuple[str, ...] = ()
    """Holders that it names to nobody for a while, as a miss was reported of them."""


@dataclass(frozen=True, slots=True)
class NamingView:
    """That a tag names a digest, by what some holders observed."""

    digest: str
    observed_at: float
    """When upstream last said so, unix seconds; 0 if nobody knows."""
    holders: tuple[str, ...]
    """Some who say so."""


@dataclass(frozen=True, slots=True)
class HolderView:
    """A member that has a key, by what any owner says."""

    name: str
    zone: str
    is_complete: bool


@dataclass(frozen=True, slots=True)
class ArrivalView:
    """A member at which a blob is still arriving, by what its owners say."""

    name: str
    zone: str
    offset: int
    total: int
    """Bytes in all; 0 if unknown."""
    lease_age: float | None
    """Seconds for which it has had the lease to fetch it from upstream; None where it has none."""
    reads_from: str
    """Whose copy it reads; empty where it fetches, or waits."""


@dataclass(frozen=True, slots=True)
class AdviceView:
    """What an owner would tell this node, if its containerd wanted the blob now."""

    sources: tuple[str, ...]
    """Whom to read from."""
    must_wait: bool
    """Whether to wait for a source. Who has none and need not wait asks the registry."""
    why: str


@dataclass(frozen=True, slots=True)
class KeyView:
    """A key as its owners see it now."""

    key: Key
    owners: tuple[OwnerView, ...]
    holders: tuple[HolderView, ...]
    size: int
    digest: str = ""
    """For a tag: what it names; empty if nobody knows."""
    observed_at: float = 0.0
    """For a tag: when upstream last said so, unix seconds; 0 if nobody knows."""
    namings: tuple[NamingView, ...] = ()
    """For a tag: all that it is said to name, newest first; more than one is a conflict."""
    purged_at: float = 0.0
    """For a tag: up to when observations of it count no more, unix seconds; 0 if it was not purged."""
    arrivals: tuple[ArrivalView, ...] = ()
    """For a blob: who receives it; who fetches it from upstream in front, then who has most."""
    waiting: int = 0
    """For a blob: members that wait to be told whom to read from."""
    advice: AdviceView | None = None
    """For a blob: the word of the first owner that is not young, else of the first; None for none."""


@dataclass(frozen=True, slots=True)
class PurgeView:
    """How far a purge has come."""

    name: TagName
    at: float
    """Up to when observations count no more, unix seconds."""
    members: int
    """Members there are, this node among them."""
    told: int
    """Members that have acknowledged it."""


async def survey(
    key: Key, directory: Directory, asker: DirectoryClient, *, zone_of: Callable[[str], str]
) -> KeyView:
    """Ask all owners at once; those who do not answer within a second are shown as such."""
    packed = pack_key(key)
    owners = directory.owners(packed)
    answers: dict[str, KeyAnswer | None] = {}

    async def ask(owner: str) -> None:
        answers[owner] = await asker.ask_one(packed, owner)

    async with trio.open_nursery() as nursery:
        for owner in owners:
            nursery.start_soon(ask, owner)
    views = tuple(_view(owner, answers[owner], directory) for owner in owners)
    heard = [answer for owner in owners if (answer := answers[owner]) is not None]
    named = [answer for answer in heard if answer.digest is not None]
    newest = max(named, key=lambda answer: answer.observed_at_ms, default=None)
    complete = {name: None for view in views for name in view.holders}
    if directory.has_advertised(packed):
        # Owners do not name the asker, as it would not ask itself for the bytes.
        complete[directory.name] = None
    spreadings = [answer.spreading for answer in heard if answer.spreading is not None]
    arrivals = _arrivals(spreadings, directory, zone_of, complete)
    partial = [one.name for one in arrivals if one.offset]
    return KeyView(
        key=key,
        owners=views,
        holders=(
            *(HolderView(name, zone_of(name), is_complete=True) for name in sorted(complete)),
            *(HolderView(name, zone_of(name), is_complete=False) for name in sorted(partial)),
        ),
        size=max((answer.size for answer in heard), default=0),
        digest="" if newest is None or newest.digest is None else _digest_text(newest.digest),
        observed_at=0.0 if newest is None else newest.observed_at_ms / 1000,
        namings=_namings(heard, directory),
        purged_at=max((answer.purged_at_ms for answer in heard), default=0) / 1000,
        arrivals=arrivals,
        waiting=max((one.waiting for one in spreadings), default=0),
        advice=_advice(heard, directory),
    )


def _advice(answers: Iterable[KeyAnswer], directory: Directory) -> AdviceView | None:
    for answer in sorted(answers, key=lambda answer: answer.is_young):
        if answer.spreading is not None and (advice := answer.spreading.advice) is not None:
            return AdviceView(_names(advice.sources, directory), advice.must_wait, advice.why)
    return None


def _view(owner: str, answer: KeyAnswer | None, directory: Directory) -> OwnerView:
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


def _namings(answers: Iterable[KeyAnswer], directory: Directory) -> tuple[NamingView, ...]:
    """Put together what each owner says that a tag is said to name."""
    observed: dict[str, int] = {}
    holders: dict[str, dict[str, None]] = {}
    for naming in (naming for answer in answers for naming in answer.namings):
        text = _digest_text(naming.digest)
        if text:
            observed[text] = max(naming.observed_at_ms, observed.get(text, 0))
            holders.setdefault(text, {}).update(dict.fromkeys(_names(naming.holders, directory)))
    newest_first = sorted(observed, key=lambda text: (-observed[text], text))
    return tuple(
        NamingView(text, observed[text] / 1000, tuple(sorted(holders[text]))) for text in newest_first
    )


def _arrivals(
    spreadings: Iterable[Spreading],
    directory: Directory,
    zone_of: Callable[[str], str],
    complete: Container[str],
) -> tuple[ArrivalView, ...]:
    """Put together what the owners say of who receives a blob: the first two know, by and large the same."""
    arrivals: dict[str, ArrivalView] = {}
    for arrival in (arrival for one in spreadings for arrival in one.arrivals):
        view = _arrival(arrival, directory, zone_of)
        if view is not None and view.name not in complete:
            known = arrivals.get(view.name, view)
            # Only the first owner, who told it, knows from whom a node reads; both hear how far it is.
            best = max(known, view, key=lambda one: (one.lease_age is not None, one.offset))
            arrivals[view.name] = replace(best, reads_from=known.reads_from or view.reads_from)
    return tuple(sorted(arrivals.values(), key=lambda one: (one.lease_age is None, -one.offset, one.name)))


def _arrival(arrival: Arrival, directory: Directory, zone_of: Callable[[str], str]) -> ArrivalView | None:
    name = directory.name_of(arrival.holder)
    if name is None:
        return None
    age_ms = arrival.lease_age_ms
    return ArrivalView(
        name,
        zone_of(name),
        arrival.offset,
        arrival.total,
        None if age_ms is None else age_ms / 1000,
        directory.name_of(arrival.parent) or "",
    )


def digest_of(packed: PackedKey | None) -> Digest | None:
    """Return what a tag is said to name; owners pass on what a holder once wrote."""
    try:
        digest = None if packed is None else unpack_key_untrusted(packed)
    except DecodeError:
        return None
    return digest if isinstance(digest, Digest) else None


def _digest_text(packed: PackedKey) -> str:
    return str(digest_of(packed) or "")
