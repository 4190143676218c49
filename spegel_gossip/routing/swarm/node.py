"""One member's swarm: it takes requests, messages, store events and the time, and updates each `Fetch`."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import count
from typing import Final

from spegel_gossip.interfaces.keys import PackedKey, pack_key, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.swarm.bypass import RATE_WINDOW, Bypass
from spegel_gossip.routing.swarm.fetch import FIRST_BYTE_TIMEOUT, Ending, Fetch, OwnerChoice
from spegel_gossip.routing.swarm.messages import (
    MAX_NAMES,
    REPORT_INTERVAL,
    SILENCE_TIMEOUT,
    Deal,
    Limit,
    Message,
    Report,
    Role,
    Verdict,
)
from spegel_gossip.routing.swarm.owner import Owner
from spegel_gossip.routing.swarm.pieces import (
    MEMORY_BUDGET,
    MIN_PIECE,
    Layout,
    Link,
    Supply,
    Upload,
    Want,
    Window,
)
from spegel_gossip.routing.swarm.slots import MAX_BLOBS, Lease, Slots
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.bounded import BoundedTable

TICK_INTERVAL: Final = 0.1
"""Seconds between calls of `SwarmNode.tick`, unless the node is idle."""

GIVE_UP_TIMEOUT: Final = 50.0
"""Seconds without progress after which a request goes to the registry. CRI cancels a pull after 60."""

COMMIT_TIMEOUT: Final = 600.0
"""Seconds after which a node stops reporting a download that containerd has neither committed nor ended."""

SILENT_PAUSE: Final = 10.0
"""Seconds for which an owner that did not respond is asked last."""


class SwarmNode:
    """Coordinates this node's downloads, and those of the blobs that it owns on the ring.

    After each call, the driver sends `outbox`, acts on the requests in `changed`, and starts the work in
    `bypass.orders`.
    """

    def __init__(
        self,
        directory: Directory,
        rng: random.Random,
        *,
        can_yield: bool = True,
        can_reach: Callable[[str], bool] = lambda _name: True,
        is_blocked: Callable[[str], bool] = lambda _name: False,
        has_pieces: Callable[[str], bool] = lambda _name: True,
    ) -> None:
        """Create an idle node.

        Args:
            directory: knows the members, the ring and the holders
            rng: picks message ids and test partners
            can_yield: see `Slots`
            can_reach: returns False for a member to which connections have recently failed
            is_blocked: returns True for a member that has also failed several probes
            has_pieces: returns False for a member that runs a release before 0.4.0
        """
        self._directory = directory
        self._can_reach, self._is_blocked = can_reach, is_blocked
        self.has_pieces = has_pieces
        self._ids = count(rng.getrandbits(62))
        self._silent_until: BoundedTable[str, float] = BoundedTable(MAX_BLOBS)
        self._committing: BoundedTable[Digest, Fetch] = BoundedTable(MAX_BLOBS)
        self._received_at = self._ingested_at = self._reported_at = self._limit_at = -math.inf
        self.owner = Owner(directory)
        self.slots = Slots(can_yield=can_yield)
        self.bypass = Bypass(self._neighbours, rng)
        self.fetches: dict[Digest, Fetch] = {}
        self.supplies: dict[Digest, Supply] = {}
        self.outbox: list[tuple[str, Message]] = []
        self.changed: dict[Fetch, None] = {}
        self.verdicts: Counter[str] = Counter()
        """How many requests were told to `read` a complete copy, `attach` to partial ones, and so on."""

    @property
    def is_idle(self) -> bool:
        return not (self.fetches or self.owner.rollouts or self._committing or self.leases())

    def leases(self) -> list[Lease]:
        return [lease for lease in self.slots.leases.values() if lease.is_active]

    def owners_of(self, key: PackedKey) -> list[str]:
        """Return the blob's ring owners that can coordinate this node. During an upgrade, none may."""
        return [name for name in self._directory.live_owners(key) if self.has_pieces(name)]

    # Requests.

    def begin(
        self,
        digest: Digest,
        now: float,
        *,
        size: int,
        offset: int,
        can_serve: bool = True,
        is_manifest: bool = False,
        registry: str | None = None,
        lacks_registry: bool = False,
    ) -> Fetch:
        """Start a request for a blob that has no other. The caller must `end` it."""
        key = pack_key(digest)
        fetch = self.fetches[digest] = Fetch(
            digest=digest,
            key=key,
            size=size,
            start=offset,
            offset=offset,
            stored=offset,
            started_at=now,
            progress_at=now,
            owner=self._choose_owner(key, now),
            can_serve=can_serve,
            is_manifest=is_manifest,
            registry=registry,
            lacks_registry=lacks_registry,
        )
        self._committing.pop(digest, None)
        lease = self.slots.leases.pop(digest, None)
        if lease is not None and lease.is_active and not lease.is_announced:
            fetch.owner, fetch.wants_lease = lease.fetch.owner, lease.fetch.wants_lease
            self._take_lease(fetch, now)
        else:
            self._ask(fetch, now)
        return fetch

    def end(self, fetch: Fetch, now: float) -> None:
        """Record that the response has ended, complete or not."""
        del self.fetches[fetch.digest]
        self.changed.pop(fetch, None)
        if fetch.offset >= fetch.size:
            fetch.progress_at, self._committing[fetch.digest] = now, fetch
            self._tell(fetch, Role.COMMITTING, now)
            if fetch.window is not None:
                fetch.window.links.clear()
            return
        self._drop_window(fetch)
        if fetch.ending is Ending.STEP_ASIDE:
            self.slots.stepped_aside(fetch, now)
        if fetch.ending is not Ending.REGISTRY:
            self._tell(fetch, Role.GONE, now)

    def is_silent(self, heard_at: float, now: float) -> bool:
        """Return whether to give up a link whose source was last heard at `heard_at`."""
        return now >= heard_at + SILENCE_TIMEOUT and not self.bypass.is_busy

    def source_failed(self, fetch: Fetch, source: str, now: float, *, is_final: bool) -> None:
        """Stop using a source for this request, and ask for another. See `Fetch.failed`."""
        if source not in fetch.failed and fetch.ending is None:
            fetch.failed[source] = is_final
            self._set_sources(fetch, fetch.sources, fetch.origins, fetch.holders)
            if source == fetch.owner.name:
                fetch.owner.hurry()
            self._ask(fetch, now)

    def streamed(self, fetch: Fetch, count: int, now: float, *, awaited: str | None) -> None:
        """Record bytes of a stream. `awaited` names the holder if the request mostly waited for it."""
        fetch.awaited, fetch.offset = awaited, fetch.offset + count
        self.received(fetch, count, now)

    def received(self, fetch: Fetch, count: int, now: float) -> None:
        """Record bytes from a peer as they arrive. On a slow link, whole pieces are seconds apart."""
        fetch.received(count, now)
        meter = self.bypass.received
        if (meter.total + count) // MIN_PIECE > meter.total // MIN_PIECE:  # a trickle is no progress
            self._received_at = now
        meter.total += count

    def delivered(self, fetch: Fetch, offset: int) -> None:
        """Record that containerd has been sent the blob up to `offset`."""
        fetch.offset = offset
        self._move_window(fetch)

    # Pieces.

    def wants(self, fetch: Fetch, now: float) -> list[tuple[Link, Want]]:
        """Return the frames to send on a request's links."""
        if fetch.window is None or fetch.ending or self.bypass.is_paused:
            return []
        return fetch.window.wants(now, keepalive=2 * REPORT_INTERVAL)

    def supply(self, digest: Digest, *, size: int, stored: int) -> Supply:
        """Return a blob's supply for a new upload. The caller adds the upload, and must `release` it."""
        supply = self.supplies.get(digest)
        if supply is None:
            supply = self.supplies[digest] = Supply(Layout(size))
            fetch = self.fetches.get(digest) or self._committing.get(digest)
            supply.window = fetch.window if fetch is not None and fetch.size == size else None
        supply.stored = max(supply.stored, stored)
        return supply

    def release(self, digest: Digest, upload: Upload) -> None:
        supply = self.supplies[digest]
        supply.close(upload)
        if not supply.uploads:
            del self.supplies[digest]

    def is_origin(self, digest: Digest) -> bool:
        """Return whether this node, which is sending a blob, does not get it from its own zone."""
        fetch, zones = self.fetches.get(digest), self._directory.members
        return fetch is None or any(zones.get(name) != zones[self._directory.name] for name in fetch.sources)

    # The store.

    def ingest_changed(self, digest: Digest, offset: int, now: float) -> None:
        """Record how many bytes of a blob containerd has written."""
        if (supply := self.supplies.get(digest)) is not None:
            supply.stored = max(supply.stored, offset)
        if (fetch := self.fetches.get(digest) or self._committing.get(digest)) is not None:
            fetch.stored = offset
            self._move_window(fetch)
        lease = self.slots.leases.get(digest)
        if lease is not None and offset > max(lease.offset, lease.fetch.offset):
            self.bypass.ingested(offset - max(lease.offset, lease.fetch.offset))
            # An interruption may be reported late, after another pull has resumed the download.
            lease.offset, lease.is_active, lease.is_announced, self._ingested_at = offset, True, True, now
            if offset >= lease.fetch.size and lease.fetch.registry and not lease.fetch.is_small:
                rate = self.bypass.registry_rate(len(self.leases()), now)
                self.bypass.registry_measured(lease.fetch.registry, rate, now)

    def ingest_ended(self, digest: Digest, now: float, *, is_done: bool) -> None:
        """Record that containerd has committed a blob (`is_done`), or has stopped downloading it."""
        role = Role.HOLDING if is_done else Role.GONE
        if (fetch := self.fetches.get(digest)) is None:
            self.slots.forget(digest)
        elif fetch.has_bytes and not (is_done or fetch.ending):
            # Only a write would notice that the pull is cancelled. After a late event, containerd retries.
            self._finish(fetch, Ending.STEP_ASIDE)
        if is_done and (supply := self.supplies.get(digest)) is not None:
            supply.stored = supply.layout.size
        if (fetch := self._committing.pop(digest, None)) is not None:
            self._drop_window(fetch)
            self._tell(fetch, role, now)
        if (lease := self.slots.leases.get(digest)) is not None and lease.is_active:
            if is_done:
                self.ingest_changed(digest, lease.fetch.size, now)
            elif lease.fetch.registry and lease.fetch.wants_lease and not lease.has_bytes:
                self.bypass.registry_measured(lease.fetch.registry, 0.0, now)
            lease.is_active = False
            self._tell(lease.fetch, role, now, lease)
        if is_done:
            self.slots.leases.pop(digest, None)

    # Messages and time.

    def receive(self, message: Message, sender: str, now: float) -> Deal | None:
        """Process a member's message, and return the response, if any."""
        if sender not in self._directory.members:
            return None
        deal = None
        self._silent_until.pop(sender, None)
        match message:
            case Report():
                deal = self.owner.receive(sender, message, now)
            case Deal():
                for fetch in self.fetches.values():
                    if (fetch.report_id, fetch.owner.name, fetch.ending) == (message.id, sender, None):
                        self._dealt(fetch, message, now)
                        break
            case Limit():
                self.bypass.limit_received(sender, message, now)
        self._send_deals(now)
        return deal

    def holder_added(self, key: PackedKey, name: str, now: float) -> None:
        self.owner.holder_added(key, name, now)
        self._send_deals(now)

    def tick(self, now: float, *, readers: Collection[str], uploaded: int, cpu_seconds: float) -> None:
        """Do what is due.

        Args:
            now: the time
            readers: the members that read from this node as their origin
            uploaded: the total number of bytes that this node has sent to peers
            cpu_seconds: the total time for which this process has run or waited for a CPU
        """
        bypass, fetches = self.bypass, list(self.fetches.values())
        unfinished = sum(lease.is_unfinished for lease in self.slots.leases.values())
        bypass.uploaded.total, bypass.cpu.total = uploaded, cpu_seconds
        awaited = (name for fetch in fetches for name in fetch.awaited_sources())
        bypass.sample(now, awaited=awaited, is_fetching=bool(unfinished), is_uploading=bool(readers))
        if not readers:
            self._limit_at = now
        elif now >= self._limit_at + RATE_WINDOW / 2:
            self._limit_at = now
            if (
                limit := bypass.own_limit(unfinished, now, is_gateway=any(map(self.is_origin, self.fetches)))
            ) is not None:
                self.outbox += [(reader, limit) for reader in readers]
        for fetch in fetches:
            self._review(fetch, now)
        if now >= self._reported_at + REPORT_INTERVAL:
            self._reported_at = now
            if not bypass.is_busy:
                self.owner.expire(now)
            self._report_ingests(now)

    # A reader's conversation with the owner.

    def _choose_owner(self, key: PackedKey, now: float) -> OwnerChoice:
        owners = self.owners_of(key)
        if not owners:
            members = filter(self.has_pieces, self._directory.members)
            owners = [min(members, key=lambda name: hash((token_of(key), name_hash(name))))]
        former = self._directory.former_owner(key, now)
        if former is not None and former not in owners and self.has_pieces(former):
            owners.append(former)
        responsive = [name for name in owners if self._silent_until.get(name, 0.0) <= now]
        return OwnerChoice(responsive or owners)

    def _ask(self, fetch: Fetch, now: float) -> None:
        owner, members = fetch.owner, self._directory.members
        while owner.name and (owner.is_silent(is_busy=self.bypass.is_busy) or owner.name not in members):
            self._silent_until[owner.name] = now + SILENT_PAUSE
            owner.advance()
        if len(fetch.failed) > MAX_NAMES:
            self._take_lease(fetch, now)
        elif owner.name:
            owner.sent(now)
            fetch.report_id = fetch.report_id or next(self._ids)
            self._tell(fetch, Role.WAITING if fetch.is_small else Role.READING, now)
        elif fetch.sources:
            fetch.owner = self._choose_owner(fetch.key, now)
        else:
            self.verdicts["silent"] += 1
            self._finish(fetch, Ending.SEARCH)

    def _tell(self, fetch: Fetch, role: Role, now: float, lease: Lease | None = None) -> None:
        report = Report(
            fetch.report_id,
            fetch.key,
            role,
            fetch.offset if lease is None else lease.offset,
            fetch.size,
            can_serve=fetch.can_serve and not fetch.is_small,
            failed=tuple(map(name_hash, fetch.failed))[-MAX_NAMES:],
            wants_lease=fetch.wants_lease,
            is_queued=lease is not None and self.slots.is_queued(lease),
            must_decide=fetch.owner.must_decide,
        )
        # Every owner hears of a lease, so that the next one does not grant another.
        owners = dict.fromkeys([fetch.owner.name, *(() if lease is None else self.owners_of(fetch.key))])
        for owner in filter(None, owners):
            if owner != self._directory.name:
                self.outbox.append((owner, report))
            elif (deal := self.receive(report, owner, now)) is not None:
                self._dealt(fetch, deal, now)

    def _send_deals(self, now: float) -> None:
        while self.owner.outbox:
            reader, deal = self.owner.outbox.pop()
            if reader == self._directory.name:
                self.receive(deal, reader, now)
            else:
                self.outbox.append((reader, deal))

    def _dealt(self, fetch: Fetch, deal: Deal, now: float) -> None:
        if deal.verdict is Verdict.DECLINED:
            fetch.owner.advance(has_declined=True)
            fetch.report_id = 0
            self._ask(fetch, now)
            return
        fetch.owner.answered(now)
        if deal.verdict is Verdict.LEASE:
            # The next report returns a lease that was not taken.
            if not (fetch.lacks_registry and fetch.forgive()):
                self.verdicts["lease"] += 1
                self._take_lease(fetch, now)
            return
        if not fetch.has_deal:
            self.verdicts[
                "attach" if deal.sources != deal.holders else "read" if deal.sources else "wait"
            ] += 1
        fetch.has_deal, fetch.is_queued, fetch.is_held = True, deal.is_queued, deal.is_held
        sources = self._names(deal.sources)
        # Without a registry there may be no other source, and a busy mirror may have caused a timeout itself.
        untried = () if fetch.lacks_registry else (name for name in sources if name not in fetch.failed)
        is_unusable = self._is_blocked if self.bypass.is_busy else lambda name: not self._can_reach(name)
        unusable = dict.fromkeys(filter(is_unusable, untried), False)
        fetch.failed |= unusable
        origins = self._names(deal.origins)
        if set(origins) - fetch.past_origins - fetch.failed.keys():
            fetch.past_origins.update(origins)
            fetch.progress_at, fetch.is_starting = now, True
        self._set_sources(fetch, sources, origins, self._names(deal.holders))
        if unusable:
            self._ask(fetch, now)
        else:
            self._review(fetch, now)

    def _set_sources(
        self, fetch: Fetch, sources: Iterable[str], origins: Iterable[str], holders: Iterable[str]
    ) -> None:
        """Choose between pieces and a stream. A stream is zero-copy, and all that an older release offers."""
        fetch.origins = tuple(name for name in origins if name not in fetch.failed)
        fetch.holders = tuple(name for name in holders if name not in fetch.failed)
        usable = tuple(name for name in sources if name not in fetch.failed)
        is_alone = fetch.window is None and usable == fetch.holders[:1]
        has_old_origins = bool(fetch.holders) and not any(map(self.has_pieces, fetch.origins))
        if fetch.is_small or is_alone or has_old_origins:
            fetch.sources = fetch.holders
            self._drop_window(fetch)
        else:
            fetch.sources = tuple(filter(self.has_pieces, usable))
            if fetch.window is None:
                fetch.window = Window(Layout(fetch.size), fetch.offset)
                self._move_window(fetch)
                if (supply := self.supplies.get(fetch.digest)) and supply.layout.size == fetch.size:
                    supply.window = fetch.window
        self.changed[fetch] = None

    def _review(self, fetch: Fetch, now: float) -> None:
        """Apply the rules that depend on the time."""
        if fetch.ending is not None or fetch.offset >= fetch.size:
            return
        self._move_window(fetch)
        # Other downloads may fill the links. That excuses a stall, and any wait for a queued lease.
        active_at = now if fetch.is_blocked else max(fetch.progress_at, self._received_at, self._ingested_at)
        if fetch.is_blocked or fetch.is_queued:
            fetch.progress_at = active_at
        must_fetch_itself = fetch.is_manifest and fetch.has_deal and self.slots.must_fetch_itself(fetch, now)
        if must_fetch_itself or now >= fetch.progress_at + GIVE_UP_TIMEOUT:
            self._take_lease(fetch, now)
            return
        wanted_lease, fetch.wants_lease = fetch.wants_lease, self._wants_lease(fetch, now - active_at, now)
        if now >= fetch.owner.due_at or (fetch.wants_lease and not wanted_lease):
            self._ask(fetch, now)
        elif fetch.has_deal and not fetch.is_manifest and self.slots.must_step_aside(fetch, now):
            self._finish(fetch, Ending.STEP_ASIDE)

    def _wants_lease(self, fetch: Fetch, idle: float, now: float) -> bool:
        if not (fetch.origins or (fetch.is_small and fetch.has_deal)):
            return False  # only a reader of an origin can judge it
        if idle >= fetch.stall_timeout and not self.bypass.is_busy:
            return not fetch.is_held or self.bypass.is_registry_serving(fetch, now)
        return (
            fetch.registry is not None
            and not fetch.is_small
            and self.bypass.is_faster_than_origins(fetch, now)
            and self.bypass.is_registry_serving(fetch, now)
        )

    def _finish(self, fetch: Fetch, ending: Ending) -> None:
        fetch.ending, self.changed[fetch] = ending, None

    # Leases.

    def _take_lease(self, fetch: Fetch, now: float) -> None:
        self._finish(fetch, Ending.REGISTRY)
        lease = Lease(fetch=fetch, offset=fetch.offset, queued_at=now, is_announced=False)
        self.slots.leases[fetch.digest] = lease
        self._tell(fetch, Role.FETCHING, now, lease)

    def announced(self, fetch: Fetch) -> None:
        """Record that containerd gets a 404 for this request."""
        if (lease := self.slots.leases.get(fetch.digest)) is not None:
            lease.is_announced = True

    def _report_ingests(self, now: float) -> None:
        """Report the downloads that containerd continues without a request, and forget stale ones."""
        for lease in self.leases():
            timeout = GIVE_UP_TIMEOUT if lease.is_unfinished else COMMIT_TIMEOUT
            lease.is_active = now < max(lease.queued_at, self._ingested_at, self._received_at) + timeout
            self._tell(lease.fetch, Role.FETCHING if lease.is_active else Role.GONE, now, lease)
        for fetch in list(self._committing.values()):
            if now < fetch.progress_at + (
                COMMIT_TIMEOUT if fetch.stored >= fetch.size else FIRST_BYTE_TIMEOUT
            ):
                self._tell(fetch, Role.COMMITTING, now)
            else:
                self.ingest_ended(fetch.digest, now, is_done=False)

    # Helpers.

    def _move_window(self, fetch: Fetch) -> None:
        if fetch.window is not None:
            share = MEMORY_BUDGET // max(1, len(self.fetches) + len(self._committing))
            fetch.window.move(offset=fetch.offset, stored=fetch.stored, share=share)

    def _drop_window(self, fetch: Fetch) -> None:
        supply = self.supplies.get(fetch.digest)
        if supply is not None and supply.window is fetch.window:
            supply.window = None
        fetch.window = None

    def _neighbours(self) -> list[str]:
        own, zones = self._directory.name, self._directory.members
        return [
            name
            for name, zone in zones.items()
            if name != own and zone == zones[own] and self.has_pieces(name) and self._can_reach(name)
        ]

    def _names(self, hashes: Iterable[int]) -> list[str]:
        return [name for hashed in hashes if (name := self._directory.name_of(hashed)) is not None]
