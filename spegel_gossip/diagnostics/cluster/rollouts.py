"""Builds the status page's table of one image's pulls: a row for each node, with its bytes by source."""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from statistics import median
from typing import Final

from spegel_gossip.diagnostics.cluster.health import natural_order
from spegel_gossip.diagnostics.cluster.reports import PullProgress
from spegel_gossip.diagnostics.cluster.shapes import RolloutShape, TreeNodeShape
from spegel_gossip.ledger.downloads import REGISTRY

MAX_ROWS: Final = 40
"""Maximum number of pulling nodes listed per roll-out. Those that need attention come first."""

MAX_SENDERS_SHOWN: Final = 8
"""Maximum number of listed nodes that only sent the image, the largest senders first."""

MAX_LINKS: Final = 16
"""Maximum number of sources listed per node, the largest first. The registry is always listed."""

SLOW_FACTOR: Final = 2.0
SLOW_MARGIN_MS: Final = 5_000
"""A download is an outlier if it takes this many times as long as expected, and this much longer."""

MIN_OTHERS: Final = 2
"""Number of other downloads from which a download's time can be expected."""

MIN_REGISTRY_SHARE: Final = 0.02
"""The fraction of a node's bytes above which the registry sets its pace. A config blob alone does not."""


def rollout(image: str, pulls: Mapping[str, PullProgress], *, live: Container[str]) -> RolloutShape:
    """Describe the pulls of an image, which are keyed by node name. `live` has the live members' names."""
    sent: Counter[str] = Counter()
    for pull in pulls.values():
        sent.update({link.source: link.received for link in pull.links})
    slow = _outliers(pulls)

    def row(name: str) -> TreeNodeShape:
        pull = pulls.get(name, PullProgress(image, "source", 0, ()))
        links = sorted(pull.links, key=lambda link: -link.received)
        return {
            "name": name,
            "state": pull.state,
            "received": pull.received,
            "total": pull.total,
            "sent": sent[name],
            "seconds": None if pull.duration_ms is None else pull.duration_ms / 1000,
            "warm": pull.is_warm,
            "slow": name in slow,
            "gone": name != REGISTRY and name not in live,
            "links": [
                {
                    "source": link.source,
                    "received": link.received,
                    "rate": link.rate,
                    "active": link.is_active,
                    "slowest": name in slow and rank == 0,
                }
                for rank, link in enumerate(links)
                if rank < MAX_LINKS or link.source == REGISTRY
            ],
        }

    def attention(name: str) -> tuple[bool, bool, bool, bool, str]:
        pull = pulls[name]
        is_usual = pull.state != "stalled" and name not in slow
        return (
            is_usual,
            not pull.from_registry,
            pull.state != "pulling",
            pull.state == "warm",
            natural_order(name),
        )

    shown = sorted(sorted(pulls, key=attention)[:MAX_ROWS], key=natural_order)
    holders = [name for name, _ in sent.most_common() if name not in pulls and name != REGISTRY]
    senders = holders[:MAX_SENDERS_SHOWN]
    if REGISTRY in sent:
        senders.insert(0, REGISTRY)
    states = Counter(pull.state for pull in pulls.values())
    return {
        "image": image,
        "nodes": len(pulls),
        "done": states["done"],
        "warm": states["warm"],
        "seconds": _duration([pull for pull in pulls.values() if pull.state != "warm"]),
        "upstream": sent[REGISTRY],
        "peers": sent.total() - sent[REGISTRY],
        "tree": [row(name) for name in senders + shown],
        "more": len(pulls) - len(shown),
    }


def _duration(pulls: Sequence[PullProgress]) -> float | None:
    """Use ages rather than times of day, because the nodes' clocks may differ."""
    if not pulls or any(pull.state != "done" or pull.duration_ms is None for pull in pulls):
        return None
    last_end_age_ms = min(pull.age_ms - (pull.duration_ms or 0) for pull in pulls)
    return (max(pull.age_ms for pull in pulls) - last_end_age_ms) / 1000


def _outliers(pulls: Mapping[str, PullProgress]) -> set[str]:
    """Return the nodes that download much more slowly than the others.

    Until the first download has ended, the image must come from the registry. The registry's speed limits
    every node that downloads in that time, even through peers, so that speed does not make a node an outlier.
    """
    downloads = {
        name: pull for name, pull in pulls.items() if pull.download_ms and pull.received and not pull.is_warm
    }
    if len(downloads) <= MIN_OTHERS:
        return set()
    paces = {name: pull.download_ms / pull.received for name, pull in downloads.items()}
    usual = median(paces.values())
    first_end_age_ms = max(pull.age_ms - pull.download_ms for pull in downloads.values())
    origins = [
        name
        for name, pull in downloads.items()
        if pull.age_ms >= first_end_age_ms and pull.from_registry > MIN_REGISTRY_SHARE * pull.received
    ]

    def is_slower(pull: PullProgress, pace: float) -> bool:
        expected = pace * pull.received
        return pull.download_ms > max(SLOW_FACTOR * expected, expected + SLOW_MARGIN_MS)

    return {
        name
        for name, pull in downloads.items()
        if is_slower(pull, usual)
        if all(is_slower(pull, paces[origin]) for origin in origins if _overlap(pull, downloads[origin]))
    }


def _overlap(one: PullProgress, other: PullProgress) -> bool:
    return one.age_ms - one.download_ms <= other.age_ms and other.age_ms - other.download_ms <= one.age_ms
