"""Reports this node's pulls for the roll-outs on the status page."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import PullProgress, SourceProgress, milliseconds
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.ledger.pulls import PULL_TTL, Ledger, MainSource, PullRecord
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import MAX_SIZE

MAX_REPORTED_PULLS: Final = 32


def pull_progress(ledger: Ledger, filters: ContentFilter, now: float) -> tuple[PullProgress, ...]:
    """Return the latest pull of each image. A running pull has only the bytes known to be its own."""

    def is_shown(pull: PullRecord) -> bool:
        # A build, or a pull into another containerd namespace, never writes to the store.
        has_begun = bool(pull.sources or pull.copied) or ledger.is_writing(pull)
        return has_begun and filters.allows_image(pull.name)

    running = [replace(pull, downloads=ledger.own_downloads(pull)) for pull in ledger.unfinished(now)]
    shown = [pull for pull in (*ledger.recently_finished(now), *running) if is_shown(pull)]
    latest = {pull.name: pull for pull in shown[-MAX_REPORTED_PULLS:]}
    return tuple(_progress(ledger, pull, now) for pull in latest.values())


def warm_progress(copies: Iterable[Image], unix_now: float) -> tuple[PullProgress, ...]:
    """Return the images that are warm on this node, and that another node has recently pulled."""
    recent = [str(one.name) for one in copies if one.is_warm and unix_now - one.updated_at < PULL_TTL]
    return tuple(PullProgress(image, "warm", 0, ()) for image in recent[:MAX_REPORTED_PULLS])


def _progress(ledger: Ledger, pull: PullRecord, now: float) -> PullProgress:
    links = tuple(_links(ledger, pull, now))
    remaining = ledger.remaining_bytes(pull) + sum(download.unnamed for download in pull.blobs)
    if not remaining:
        state = "done"
    elif pull.is_active(now):
        state = "pulling"
    else:
        state = "stalled"
    downloaded_at = now if remaining else pull.downloaded_at
    return PullProgress(
        str(pull.name),
        state,
        min(sum(link.received for link in links) + remaining, MAX_SIZE),
        links,
        age_ms=milliseconds(now - pull.started_at),
        download_ms=milliseconds(downloaded_at - pull.started_at),
        duration_ms=milliseconds((pull.stored_at or downloaded_at) - pull.started_at),
        is_warm=pull.main_source is MainSource.WARM,
    )


def _links(ledger: Ledger, pull: PullRecord, now: float) -> Iterator[SourceProgress]:
    for source, received in (pull.sources + pull.copied).items():
        meter = ledger.downloads.meter(source)
        is_recent = meter.is_recent(now)
        is_active = any(
            download.latest_source == source or (is_recent and source in download.sources)
            for download in pull.pending
        )
        yield SourceProgress(source, received, 0 if is_active and not is_recent else meter.rate, is_active)
