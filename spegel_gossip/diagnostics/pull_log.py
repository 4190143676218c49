"""Logs one line per pulled image, counts its bytes, and notes which slow pulls wait for the registry."""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import structlog
import trio

from spegel_gossip.ledger.downloads import SourceKind
from spegel_gossip.ledger.pulls import Ledger, LedgerListener, PullRecord
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.transfer import metrics
from spegel_gossip.util.findings import format_count
from spegel_gossip.util.wakeups import sleep_until_beat

log = structlog.get_logger(__name__)

SAMPLE_INTERVAL: Final = 4.0
MAX_SAMPLES: Final = 3
"""How many times, at most, to check during a slow pull whether any node has the blob being downloaded."""

_MEGA: Final = 1_000_000


@dataclass(eq=False, kw_only=True)
class PullLog(LedgerListener):
    ledger: Ledger
    has_complete_copy: Callable[[Reference, Digest], Awaitable[bool]]

    def on_counted(self, kind: SourceKind, count: int) -> None:
        metrics.ARRIVED_BYTES.labels(kind.value).inc(count)

    def on_pulled(self, name: Reference, pull: PullRecord, layers: int) -> None:
        if not (layers or pull.copied):
            return
        kinds = sum((download.kinds for download in pull.downloads.values()), Counter[SourceKind]())
        seconds, warm = pull.downloaded_at - pull.started_at, pull.copied.total()
        message = (
            f"image pulled: {format_count(layers, 'layer')}, {kinds.total() / _MEGA:.1f} MB: "
            f"upstream {pull.from_registry / _MEGA:.1f}, peers {pull.from_peers / _MEGA:.1f}, "
            f"{seconds:.1f} s"
        )
        if warm:
            message += f"; {warm / _MEGA:.1f} MB were warm"
        log.info(
            message,
            image=str(name),
            layers=layers,
            bytes=kinds.total(),
            **{kind.value: kinds[kind] for kind in SourceKind},
            seconds=round(seconds, 3),
            **({"warm": warm} if warm else {}),
            **({"failed_peers": pull.failures} if pull.failures else {}),
        )

    async def run(self) -> None:
        """Mark the slow pulls that wait for a blob that no node has in full, until cancelled.

        This must be checked during the pull, because afterwards this node has a copy itself.
        """
        while True:
            await sleep_until_beat(SAMPLE_INTERVAL)
            now = trio.current_time()
            for pull in self.ledger.unfinished(now):
                is_due = now - pull.started_at >= SAMPLE_INTERVAL and pull.samples < MAX_SAMPLES
                if is_due and pull.pending and not pull.is_registry_bound:
                    pull.samples += 1
                    pull.is_registry_bound = not await self.has_complete_copy(
                        pull.name, pull.pending[0].digest
                    )
