"""Switches downloads away from slow peers, and stops this node from relaying blobs if it is slow itself."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.bottleneck import (
    ASSUMED_RATE,
    SLOW_RATIO,
    Bottleneck,
    Bottlenecks,
    ReaderState,
)
from spegel_gossip.routing.swarm.downloads import REPORT_INTERVAL, STEP_BYTES, Download, Downloads
from spegel_gossip.routing.swarm.link_checks import LinkChecks, Transfer
from spegel_gossip.routing.swarm.messages import (
    DownloadReport,
    FetchMessage,
    FetchNeed,
    LinkReport,
    Role,
    SlowNotice,
)
from spegel_gossip.routing.swarm.pulls import Pulls
from spegel_gossip.routing.swarm.rates import RECENT, Peak, StepMeter
from spegel_gossip.routing.swarm.request import Source, SwarmRequest
from spegel_gossip.routing.swarm.speed_tests import REQUIRED_SPEEDUP
from spegel_gossip.routing.swarm.uplink import Uplink
from spegel_gossip.swim.names import name_hash
from spegel_gossip.util.backoff import backoff

HEAD_START: Final = 0.3
"""Seconds that a slow node waits before asking for a blob, so that faster nodes start downloading first."""

NOTICE_INTERVAL: Final = 0.25

RETRY_INTERVAL: Final = 2.0
"""The initial backoff, in seconds, between attempts to switch a download away from the same slow peer."""

MAX_RETRY_INTERVAL: Final = 30.0

BYPASS_MEMORY: Final = 60.0
"""Seconds for which a measurement of a slow peer's transfer rate stays valid.

This node uses the measurement to decide whether to bypass the peer and download from the registry.
"""

REMOTE_WARMUP: Final = 1.5
"""Seconds that a transfer between zones runs before it can count as slow, to allow for TCP slow start."""


class Steering:
    """Measures this node's transfer rates, and switches slow downloads to another peer or the registry."""

    def __init__(
        self,
        name: str,
        downloads: Downloads,
        checks: LinkChecks,
        *,
        zones: Mapping[str, str],
        ids: Iterator[int],
        send: Callable[[str, FetchMessage], None],
    ) -> None:
        self._name = name
        self._downloads = downloads
        self._checks = checks
        self._zones = zones
        self._ids = ids
        self._send = send
        self._reading: dict[SwarmRequest, Source] = {}
        self._former_source = ""
        """The last source that this node left without knowing which of the two was slow."""
        self._became_leaf_at = -math.inf
        self._notify_at = -math.inf
        self._download = StepMeter()
        self._report_download_at = -math.inf
        self._tested = Peak(RECENT)
        self.pulls = Pulls()
        self.uplink = Uplink()
        self.bottlenecks = Bottlenecks()

    # -- requests -----------------------------------------------------------------------------

    def prepare(self, request: SwarmRequest, now: float) -> FetchNeed:
        """Return the download state that this node sends when it asks where to download a blob from.

        If this node is slow, also postpone `request`, so that faster nodes start downloading first.
        """
        self.detached(request)
        digest, pull = request.digest, self.pulls.of(request.digest)
        if pull.started_at is None:
            pull.started_at = now
            if not (self._reading or self._downloads.leases()):
                self._download = StepMeter()
                self._checks.forget_sources()
        if request.registry is not None:
            pull.upstream = self.pulls.upstream(request.registry)
        is_slow = self.bottlenecks.is_slow(now)
        if is_slow and pull.missing_bytes:
            request.next_request_at = max(request.next_request_at, pull.started_at + HEAD_START)
        slower_than_registry = self._slower_than_registry(request, now)
        if slower_than_registry:
            pull.upstream.reserve_trial(digest, request.total - request.offset, now)
        return replace(
            request.need(missing_bytes=pull.missing_bytes),
            slow=tuple(map(name_hash, self.bottlenecks.slow_sources(now))),
            slower_than_registry=tuple(map(name_hash, slower_than_registry)),
            is_slow=is_slow,
            role=pull.roles.get(digest, Role.ANY),
            is_untested=self._checks.must_test_first(request, pull, now),
        )

    def attached(self, request: SwarmRequest, source: Source, now: float) -> None:
        """Record that a request has started downloading its blob from the peer `source`."""
        self._reading[request], request.attached_at = source, now
        self.pulls.of(request.digest).upstream.release_trial(request.digest)

    def detached(self, request: SwarmRequest) -> None:
        """Record that a request has stopped downloading its blob from a peer."""
        self._reading.pop(request, None)

    def leased(self, request: SwarmRequest) -> None:
        """Record that this node was chosen to download the requested blob from the registry.

        The mirror sends containerd to the registry by responding with 404. If the response has already
        started, the mirror ends it early and responds with 404 when containerd retries.
        """
        pull = self.pulls.of(request.digest)
        pull.has_bypassed |= bool(_last_need(request).slower_than_registry)
        if not request.has_bytes:
            pull.fetched.add(request.digest)

    def received(self, download: Download, count: int, now: float) -> None:
        """Update the measured download rates, before `count` newly written bytes are added to `download`."""
        pull = self.pulls.of(download.digest)
        pull.received_bytes += count
        growing = sum(not lease.has_no_bytes for lease in self._downloads.leases()) + len(self._reading)
        self.bottlenecks.received(count, now, buffered_bytes=(growing + 1) * STEP_BYTES)
        if download.token and download.digest in pull.fetched:
            pull.upstream.received(count, now, is_first=download.has_no_bytes)
        self._download.add(count, now)

    def completed(self, digest: Digest) -> None:
        """Record that a blob is complete, so that another can take its place in a trial of the registry."""
        self.pulls.of(digest).upstream.release_trial(digest)

    def _slower_than_registry(self, request: SwarmRequest, now: float) -> list[str]:
        pull = self.pulls.of(request.digest)
        if request.registry is None or request.digest in pull.fetched:
            return []
        rate = pull.upstream.expected_rate(request.digest, now, link_rate=self._tested.rate(now))
        capacity = self.uplink.capacity.rate(now)
        is_trial = not pull.upstream.known_rate(now) and bool(capacity or self.uplink.readers())
        if is_trial or self.uplink.saturated_readers(now):
            # Where all links are equally slow, a second copy from the registry helps nobody.
            rate = min(rate, capacity)
        slow = self.bottlenecks.slow_sources(now)
        max_age = BYPASS_MEMORY if pull.upstream.known_rate(now) else RECENT
        rates = {
            name: min(
                pull.slow_relays.get(name, math.inf),
                self.bottlenecks.measured_rate(name, now, max_age=max_age),
            )
            for name in slow
        }
        return [name for name in slow if SLOW_RATIO * rates[name] < rate]

    # -- as a source --------------------------------------------------------------------------

    def handle_timer(self, now: float) -> None:
        """Measure this node's upload rates, and send any due rate reports to the peers that it serves."""
        saturated = self.uplink.sample(now)
        upload_rate = self.uplink.total.rate(now)
        self.bottlenecks.sent(upload_rate)
        if self._notify_at <= now < self._became_leaf_at + RECENT and self.bottlenecks.is_slow(now):
            self._notify_readers(now)  # again, for new readers and lost datagrams
        for reader, rate in saturated.items():
            fetching = (download.digest for download in self._downloads.leases() if not download.has_no_bytes)
            rates = (self.pulls.of(digest).upstream.known_rate(now) or 1.0 for digest in fetching)
            report = LinkReport(
                next(self._ids),
                round(rate),
                upload_rate=round(upload_rate),
                peak_upload_rate=round(self.uplink.peak.rate(now)),
                fair_rate=round(self.uplink.peak.rate(now) * self.uplink.share_of(reader)),
                saturated_readers=self.uplink.saturated_readers(now, below=SLOW_RATIO * upload_rate),
                download_rate=round(self.bottlenecks.recent_download.rate(now)),
                registry_rate=round(min(rates, default=0.0)),
            )
            self._send(reader, report)
        if self.uplink.readers():
            self._report_download(now)

    def is_fetching_slowly(self) -> bool:
        """Return whether this node's downloads from the registry may be delaying other nodes.

        That is the case if peers are downloading from this node, and its own download rate is low or unknown.
        """
        is_slow = self._download.rate < ASSUMED_RATE / SLOW_RATIO
        return is_slow and bool(self.uplink.readers()) and bool(self._downloads.leases())

    def ingest_limit(self, unread_bytes: int) -> float:
        """Return the measured download rate in bytes/s if containerd is the bottleneck, or else infinity.

        `unread_bytes` is the amount of received data waiting in containerd's sockets. containerd is the
        bottleneck if a download from the registry is slow while at least 1 MiB is waiting.
        """
        rate = self._download.rate
        return rate if rate and unread_bytes >= STEP_BYTES and self.is_fetching_slowly() else math.inf

    def _report_download(self, now: float) -> None:
        """Send this node's download rate to the peers that download from it, so that they can test this node.

        The rate is sent periodically while this node downloads from the registry or from a complete copy, and
        after a failed test of its own link. Tests thus move down a chain until they reach a fast node.
        """
        rate = self._checks.take_suspect_rate(now)
        if now >= self._report_download_at and self._download.rate:
            self._report_download_at = now + REPORT_INTERVAL
            reads_complete_copy = any(source.stall_timeout is None for source in self._reading.values())
            if reads_complete_copy or self._downloads.leases():
                rate = self._download.rate
        if not rate:
            return
        rate = max(rate, self.bottlenecks.recent_download.rate(now))
        is_widely_shared = (
            self.uplink.saturated_readers(now) and self.uplink.total.rate(now) > SLOW_RATIO * rate
        )
        if not is_widely_shared:
            for reader in self.uplink.readers():
                self._send(reader, DownloadReport(next(self._ids), round(rate)))

    def _become_leaf(self, now: float) -> None:
        """Stop relaying blobs to other nodes, because this node is slow and would delay them.

        The peers that download from this node are told to switch to another peer. This node also asks again
        where to download from, so that it is placed behind the faster nodes.
        """
        self._became_leaf_at = now
        if now >= self._notify_at:
            self._notify_readers(now)
        for request in list(self._reading):
            if not _last_need(request).is_slow:
                request.next_request_at = now + HEAD_START
                self._move(request)

    def _notify_readers(self, now: float) -> None:
        self._notify_at = now + NOTICE_INTERVAL
        rate = round(self.bottlenecks.slow_upload_rate(now))
        for reader in self.uplink.readers():
            self._send(reader, SlowNotice(next(self._ids), name_hash(self._name), rate))

    # -- as a reader --------------------------------------------------------------------------

    def link_reported(self, source: str, link: LinkReport, now: float) -> None:
        """Handle a report of upload rates from `source`, a peer that this node is downloading from.

        If the report shows that this node is the bottleneck, this node stops relaying blobs to others. If the
        peer or the network path is the bottleneck, this node tries to download from elsewhere.
        """
        requests = self._requests_from(source)
        if not requests:
            return
        is_remote = self._zones.get(source) != self._zones.get(self._name)
        if is_remote and all(now < request.attached_at + REMOTE_WARMUP for request in requests):
            return
        reader = replace(
            self._reader_state(requests, now),
            is_remote=is_remote,
            can_test_speed=self._checks.has_neighbour(but=source),
        )
        found = self.bottlenecks.judge(source, link, reader, now)
        former_rate = self.bottlenecks.measured_rate(self._former_source, now)
        if link.rate > SLOW_RATIO * former_rate:  # the new source is faster, so the former one was at fault
            self._blame(self._former_source, former_rate)
            self._former_source = ""
        if found is Bottleneck.UNKNOWN and not is_remote:
            self._former_source = source
        if found is None and reader.is_from_holder and not reader.is_blocked:
            transfer = Transfer(source, max(link.upload_rate, link.rate, 1), reader.remaining_bytes)
            self._checks.check_reader(transfer, now, if_fast=self._passed_speed_test)
        elif found is Bottleneck.READER:
            self._become_leaf(now)
        elif found is not None:
            if found is Bottleneck.SOURCE:
                self._blame(source, max(link.upload_rate, link.rate))
            for request in requests:
                upstream = self.pulls.of(request.digest).upstream
                # A source whose whole link is slow says nothing about the registry.
                is_evidence = (
                    self._reading[request].stall_timeout
                    and link.registry_rate > SLOW_RATIO * link.upload_rate
                )
                if is_evidence and not is_remote and not upstream.known_rate(now):
                    upstream.measured(link.registry_rate, now)
                self._leave(request, source, now)

    def download_reported(self, source: str, rate: float, now: float) -> None:
        """Handle a report that the peer `source`, which relays a blob to this node, downloads at `rate`.

        This may start a speed test of the peer. If the test shows that the peer's network link is slow, this
        node tries to download from elsewhere. It also leaves a peer that was found slow earlier, once the
        registry is known to be faster.
        """
        for request in self._requests_from(source):
            if source in self._slower_than_registry(request, now):
                self._leave(request, source, now)
        requests = [
            request for request in self._requests_from(source) if self._reading[request].stall_timeout
        ]
        if requests and rate and not (reader := self._reader_state(requests, now)).is_blocked:
            transfer = Transfer(source, rate, reader.remaining_bytes)
            self._checks.check_source(transfer, now, if_slow=partial(self._replace, source, rate))

    def notice_received(self, sender: str, notice: SlowNotice, now: float) -> None:
        """Handle a message from the peer `sender` that says that either this node or `sender` is slow.

        If this node is slow, it stops relaying blobs. If `sender` is slow, this node tries to download from
        elsewhere, provided that this is likely to be faster.
        """
        if notice.node == name_hash(self._name):
            self.bottlenecks.blamed_by_reader(notice.upload_rate, now)
            self._become_leaf(now)
        elif self.bottlenecks.can_do_better(notice.upload_rate, self.uplink.capacity.rate(now), now):
            self.bottlenecks.mark_source_slow(sender, notice.upload_rate, now)
            for request in self._requests_from(sender):
                self._leave(request, sender, now)

    def _passed_speed_test(self, rate: float, now: float) -> None:
        self.bottlenecks.reached(rate, now)
        self.uplink.capacity.add(rate, now)
        self._tested.add(rate, now)

    def _replace(self, name: str, rate: float, now: float) -> None:
        """Stop downloading from the peer `name`, which failed its speed tests, and tell it that it is slow.

        That peer then tells the other nodes that download from it to switch too.
        """
        self._passed_speed_test(REQUIRED_SPEEDUP * rate, now)
        self._blame(name, rate)
        self.bottlenecks.mark_source_slow(name, rate, now)
        for request in self._requests_from(name):
            self.pulls.of(request.digest).slow_relays[name] = rate
            self._leave(request, name, now)

    def _blame(self, name: str, rate: float) -> None:
        """Tell the peer `name` that it is slow, so that it becomes a leaf."""
        self._send(name, SlowNotice(next(self._ids), name_hash(name), round(rate)))

    def _requests_from(self, name: str) -> list[SwarmRequest]:
        return [request for request, source in self._reading.items() if source.name == name]

    def _reader_state(self, requests: list[SwarmRequest], now: float) -> ReaderState:
        pulls = (self.pulls.of(request.digest) for request in requests)
        in_pull = max(pull.missing_bytes - pull.received_bytes for pull in pulls)
        on_link = sum(request.total - self._downloads.position_of(request.digest)[0] for request in requests)
        return ReaderState(
            share=len(requests) / (len(self._reading) + len(self._downloads.leases())),
            remaining_bytes=max(in_pull, on_link),
            is_from_holder=any(self._reading[request].stall_timeout is None for request in requests),
            is_blocked=all(request.is_blocked for request in requests),
            write_rate=self._download.rate,
            is_relaying=bool(self.uplink.readers()),
            upload_capacity=self.uplink.capacity.rate(now),
        )

    def _leave(self, request: SwarmRequest, source: str, now: float) -> None:
        """Interrupt a download from the slow peer `source`, so that the request asks for a different peer.

        The request may be assigned the same peer again, so repeated attempts use exponential backoff.
        """
        need, hashed = _last_need(request), name_hash(source)
        is_registry_faster = source in self._slower_than_registry(request, now)
        is_unreported = hashed not in (need.slower_than_registry if is_registry_faster else need.slow)
        interval = backoff(request.retries, first=RETRY_INTERVAL, longest=MAX_RETRY_INTERVAL)
        if is_unreported or now >= request.attached_at + interval:
            request.retries += not is_unreported
            self._move(request)

    def _move(self, request: SwarmRequest) -> None:
        self.detached(request)
        request.interrupt()


def _last_need(request: SwarmRequest) -> FetchNeed:
    return FetchNeed(0, 0) if request.lease_request is None else request.lease_request.need
