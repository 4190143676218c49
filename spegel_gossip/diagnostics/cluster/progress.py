"""Reports this node's pulls for the roll-outs on the status page."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import PullProgress, SourceProgress, milliseconds
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.ledger.pulls import PULL_TTL, Ledger, MainSource, PullRecord
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import MAX_SIZE
from spegel_gossip.oci.reference import repository_of

MAX_REPORTED_PULLS: Final = 32


def pull_progress(ledger: Ledger, filters: ContentFilter, now: float) -> tuple[PullProgress, ...]:
    """Return the latest pull of each name and digest. A pull is left out until its digest is known."""
    # A pull that has only a digest may be that of a filtered tag.
    filtered = {
        repository_of(one.name) for one in ledger.unfinished(now) if not filters.allows_image(one.name)
    }
    running = (
        one
        for one in ledger.unfinished_images(now)
        if one.name.tag or repository_of(one.name) not in filtered
    )
    pulls = (
        replace(one, downloads=ledger.image_downloads(one))
        for one in (*ledger.recently_finished(now), *running)
    )
    shown = [pull for pull in pulls if filters.allows_image(pull.name) and _has_begun(ledger, pull)]
    latest = {(pull.name, pull.root): pull for pull in shown[-MAX_REPORTED_PULLS:]}
    return tuple(_progress(ledger, pull, now) for pull in latest.values())


def warm_progress(copies: Iterable[Image], unix_now: float) -> tuple[PullProgress, ...]:
    """Return the images that are warm on this node, and that another node has recently pulled."""
    recent = [one for one in copies if one.is_warm and unix_now - one.updated_at < PULL_TTL]
    return tuple(
        PullProgress(str(one.name), "warm", 0, (), digest=str(one.root.digest))
        for one in recent[:MAX_REPORTED_PULLS]
    )


def _has_begun(ledger: Ledger, pull: PullRecord) -> bool:
    return bool(pull.sources or pull.copied) or ledger.is_writing(pull)


def _progress(ledger: Ledger, pull: PullRecord, now: float) -> PullProgress:
    links = tuple(_links(ledger, pull, now))
    unnamed = sum(download.unnamed for download in pull.blobs)
    if pull.stored_at is not None and not unnamed:
        state = "done"
    elif pull.is_active(now):
        state = "pulling"
    else:
        state = "stalled" if pull.pending else "idle"
    return PullProgress(
        str(pull.name),
        state,
        min(sum(link.received for link in links) + unnamed + ledger.remaining_bytes(pull), MAX_SIZE),
        links,
        age_ms=milliseconds(now - pull.started_at),
        download_ms=milliseconds((now if pull.pending else pull.downloaded_at) - pull.started_at),
        duration_ms=milliseconds((now if pull.stored_at is None else pull.stored_at) - pull.started_at),
        is_warm=pull.main_source is MainSource.WARM,
        digest=str(pull.root),
        is_size_known=ledger.knows_size(pull),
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
