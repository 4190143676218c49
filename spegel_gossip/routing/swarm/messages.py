"""What askers and owners send each other while a blob is fetched: asked, told, and how far it is.

They travel as directory messages do, in the same numbering (`directory.messages.DirectoryKind`).
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from spegel_gossip.routing.directory.keys import PackedKey

MAX_FAILED_SOURCES: Final = 8
"""Sources that an asker names as failed, the last ones of more."""

MAX_SOURCES: Final = 8
"""Sources named in one answer; whoever needs another asks again."""

MAX_PROGRESS_ITEMS: Final = 16
"""Ingests in one report, so that it fits into a datagram."""


class FetchKind(IntEnum):
    """The first field of a message, above those of `directory.messages.DirectoryKind`: only append."""

    ASK = 32
    TOLD = 33
    PROGRESS = 34


class Verdict(IntEnum):
    """What an asker is to do. The numbers are on the wire: only append."""

    READ = 1
    """Read from the sources, which have it all."""

    ATTACH = 2
    """Read from the source as its own copy grows, and count as its child."""

    LEASE = 3
    """Fetch from upstream: this is the leave for it."""

    WAIT = 4
    """Wait: the owner speaks up again, under the same id, as soon as it can."""

    REFUSED = 5
    """Do without: fetch from upstream, uncounted."""

    YOUNG = 6
    """Ask another owner: holders may exist that have not told this one."""


@dataclass(frozen=True, slots=True)
class FetchNeed:
    """What this node lacks of a blob that its containerd is fetching."""

    offset: int
    """Bytes that are here."""

    total: int
    """Bytes in all; 0 if unknown."""

    failed: tuple[int, ...] = ()
    """Name hashes of the sources that are of no use to it, the last ones of many."""

    stalled: tuple[int, ...] = ()
    """Of those that sent nothing, or hardly anything, which need not be their fault."""

    can_serve_partial: bool = True
    """Whether nobody can read what is here before it is whole: the content root cannot be read."""

    missing_bytes: int = 0
    """Bytes that it lacked of the image when it began; 0 if unknown."""

    is_lease_only: bool = False
    """Whether its slot is wanted here: it takes a lease, and neither waits nor reads.

    An older owner may have it read, too.
    """


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Asker to owner: I have an open ingest of this; from whom do I get the bytes?"""

    id: int
    key: PackedKey
    view: int
    """Hash of the key's preference list as the asker sees it."""
    need: FetchNeed
    must_decide: bool = False
    """The owners before this one are silent, or all are young: this one decides."""


@dataclass(frozen=True, slots=True)
class FetchResponse:
    """Owner to asker: what to do."""

    id: int
    verdict: int
    """A Verdict, or the number of a later release."""
    sources: tuple[int, ...] = ()
    """Name hashes, the one to try first in front."""
    size: int = 0
    token: int = 0
    """With a lease: by which its progress is known."""
    stamp: int = 0
    """With a source that is still receiving: the asker's place among those who receive."""
    depth: int = 0
    """How many receiving nodes stand between upstream and the asker; 0 where the source has it all."""
    why: str = ""
    """The reason, for people. It is sent to whoever has a blob explained, and to nobody else."""


class ProgressState(IntEnum):
    """What became of an ingest. The numbers are on the wire: only append."""

    ARRIVING = 0
    DONE = 1
    ENDED = 2

    IDLE = 3
    """Its request ended, or its lease was given back: its sender reads from nobody until it asks again.

    Releases that do not know this take it for ARRIVING, and keep a place for the sender for a while.
    """


@dataclass(frozen=True, slots=True)
class ProgressItem:
    """One ingest of the sender's."""

    key: PackedKey
    token: int
    """Of the lease it is fetched under; 0 where it is read from another node."""
    offset: int
    total: int
    state: int = ProgressState.ARRIVING
    parent: int = 0
    """Name hash of the node that it is read from, for owners that did not name it; 0 for none."""


@dataclass(frozen=True, slots=True)
class Progress:
    """Receiver to owner: how far my ingests are."""

    id: int
    sharing: int
    """Blobs of the sender's that share its line: without a step yet, or fetched from upstream."""
    is_growing: bool
    """Whether any fetch of the sender's from upstream grew since its last report."""
    items: tuple[ProgressItem, ...]


FetchMessage = FetchRequest | FetchResponse | Progress
