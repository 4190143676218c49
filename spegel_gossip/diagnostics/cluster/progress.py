"""Reports this node's pulls for the roll-outs on the status page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from spegel_gossip.diagnostics.cluster.reports import PullProgress, SourceProgress, milliseconds
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.ledger.pulls import PULL_TTL, Ledger, MainSource, PullRecord
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.manifest import MAX_SIZE
from spegel_gossip.oci.reference import repository_of

MAX_REPORTED_PULLS: Final = 32


def pull_progress(ledger: Ledger, filters: ContentFilter, now: float) -> tuple[PullProgress, ...]:
    """Return the latest pull of each image. Running pulls that share downloads are reported as one."""

    def is_shown(pull: PullRecord) -> bool:
        # A build, or a pull into another containerd namespace, never writes to the store.
        has_begun = bool(pull.sources or pull.copied) or ledger.is_writing(pull)
        return has_begun and filters.allows_image(pull.name)

    groups = [[pull] for pull in ledger.recently_finished(now) if is_shown(pull)]
    running: list[list[PullRecord]] = []
    for pull in sorted(filter(is_shown, ledger.unfinished(now)), key=lambda pull: pull.started_at):
        for group in running:
            if group[0].is_active(now) and group[0].downloads.keys() >= pull.downloads.keys():
                group.append(pull)
                break
        else:
            running.append([pull])
    latest = {_image(group): group[0] for group in (groups + running)[-MAX_REPORTED_PULLS:]}
    return tuple(_progress(ledger, image, pull, now) for image, pull in latest.items())


def warm_progress(copies: Iterable[Image], unix_now: float) -> tuple[PullProgress, ...]:
    """Return the images that are warm on this node, and that another node has recently pulled."""
    recent = [str(one.name) for one in copies if one.is_warm and unix_now - one.updated_at < PULL_TTL]
    return tuple(PullProgress(image, "warm", 0, ()) for image in recent[:MAX_REPORTED_PULLS])


def _image(pulls: list[PullRecord]) -> str:
    repository = repository_of(pulls[0].name)
    return repository + ", ".join(sorted(str(pull.name).removeprefix(repository) for pull in pulls))


def _progress(ledger: Ledger, image: str, pull: PullRecord, now: float) -> PullProgress:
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
        image,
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
