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
    """Return the latest pull of each name and digest, with the bytes that are known to be its image's."""
    pulls = (*ledger.recently_finished(now), *ledger.unfinished(now))
    shown = [pull for pull in pulls if filters.allows_image(pull.name) and _has_begun(ledger, pull, now)]
    latest = {(pull.name, pull.certain_root): pull for pull in shown[-MAX_REPORTED_PULLS:]}
    return tuple(_progress(ledger, pull, now) for pull in latest.values())


def warm_progress(copies: Iterable[Image], unix_now: float) -> tuple[PullProgress, ...]:
    """Return the images that are warm on this node, and that another node has recently pulled."""
    recent = [one for one in copies if one.is_warm and unix_now - one.updated_at < PULL_TTL]
    return tuple(
        PullProgress(str(one.name), "warm", 0, (), digest=str(one.root.digest))
        for one in recent[:MAX_REPORTED_PULLS]
    )


def _has_begun(ledger: Ledger, pull: PullRecord, now: float) -> bool:
    """A build, or a pull into another containerd namespace, never writes to the store."""
    if pull.certain_root is None and pull.has_overlapped:
        # Any of the repository's downloads may be this pull's. The first shows which store it writes to.
        possible = replace(pull, downloads=pull.downloads | pull.shared)
        first = next(iter(possible.downloads.values()), None)
        return first is not None and first.is_begun and (bool(pull.blobs) or possible.is_active(now))
    known = replace(pull, downloads=ledger.image_downloads(pull))
    return bool(known.sources or known.copied) or ledger.is_writing(known)


def _progress(ledger: Ledger, record: PullRecord, now: float) -> PullProgress:
    pull = replace(record, downloads=ledger.image_downloads(record))
    links = tuple(_links(ledger, pull, now))
    unnamed = sum(download.unnamed for download in pull.blobs)
    if pull.stored_at is not None and not unnamed:
        state = "done"
    elif pull.is_active(now) or (not pull.downloads and record.is_active(now)):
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
        digest=str(pull.certain_root or ""),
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
