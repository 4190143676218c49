"""Builds the status page's table of one image's pulls: a row for each node, with its bytes by source."""

from collections import Counter
from collections.abc import Container, Mapping, Sequence, Set
from statistics import median
from typing import Final

import trio

from spegel_gossip.diagnostics.cluster.health import natural_order
from spegel_gossip.diagnostics.cluster.recent_pulls import RecentPulls
from spegel_gossip.diagnostics.cluster.reports import PullProgress
from spegel_gossip.diagnostics.cluster.shapes import RolloutShape, TreeNodeShape
from spegel_gossip.ledger.downloads import REGISTRY

MAX_ROWS: Final = 40
"""Maximum number of pulling nodes listed per roll-out. Those that need attention come first."""

MAX_SENDERS_SHOWN: Final = 8
"""Maximum number of listed nodes that only sent the image, the largest senders first."""

MAX_LINKS: Final = 16
"""Maximum number of sources listed per node, the largest first. The registry is always listed."""

MAX_GAP_MS: Final = 1_000
"""The longest pause between pulls that have one duration. Pods that start together begin this far apart."""

SLOW_FACTOR: Final = 2.0
SLOW_MARGIN_MS: Final = 5_000
"""A download is an outlier if it takes this many times as long as expected, and this much longer."""

MIN_OTHERS: Final = 2
"""Number of other downloads from which a download's time can be expected."""

MIN_REGISTRY_SHARE: Final = 0.02
"""The fraction of a node's bytes above which the registry sets its pace. A config blob alone does not."""


class Rollouts:
    """The roll-outs of one poll. Each is built when a viewer first asks for it."""

    def __init__(self, pulls: RecentPulls, *, live: Container[str], silent: Set[str]) -> None:
        """`live` has the live members' names, and `silent` those of the members that sent no report."""
        self._pulls = pulls
        self._live = live
        self._silent = silent
        self._unbuilt = pulls.images()[::-1]
        self._built: list[RolloutShape] = []
        self.count = pulls.count
        self.digests = {digest for _, digest in self._unbuilt}

    async def first(self, count: int) -> list[RolloutShape]:
        while self._unbuilt and len(self._built) < count:
            _, digest = key = self._unbuilt.pop()
            names, pulls = self._pulls.names_of(key), self._pulls.of(key)
            self._built.append(rollout(names, digest, pulls, live=self._live, silent=self._silent))
            await trio.lowlevel.checkpoint()
        return self._built[:count]


def rollout(
    names: list[str],
    digest: str,
    pulls: Mapping[str, PullProgress],
    *,
    live: Container[str],
    silent: Set[str],
) -> RolloutShape:
    """Describe the pulls of an image, which are keyed by node name. The `silent` nodes may pull it too."""
    sent: Counter[str] = Counter()
    for pull in pulls.values():
        sent.update({link.source: link.received for link in pull.links})
    slow = _outliers(pulls)

    def row(name: str) -> TreeNodeShape:
        pull = pulls.get(name, PullProgress("", "source", 0, ()))
        links = sorted(pull.links, key=lambda link: -link.received)
        return {
            "name": name,
            "state": pull.state,
            "received": pull.received,
            "total": pull.total,
            "total_known": pull.is_size_known,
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
    begun = [pull for pull in pulls.values() if pull.state != "warm"]
    return {
        "image": names[0],
        "names": names,
        "digest": digest,
        "age_s": min((pull.age_ms for pull in begun), default=0) / 1000,
        "uncounted": len(silent - pulls.keys()),
        "nodes": len(pulls),
        "done": states["done"],
        "warm": states["warm"],
        "seconds": _duration(begun),
        "upstream": sent[REGISTRY],
        "peers": sent.total() - sent[REGISTRY],
        "tree": [row(name) for name in senders + shown],
        "more": len(pulls) - len(shown),
    }


def _duration(pulls: Sequence[PullProgress]) -> float | None:
    """Use ages rather than times of day, because the nodes' clocks may differ."""
    if not pulls or any(pull.state != "done" or pull.duration_ms is None for pull in pulls):
        return None
    first_age_ms = end_age_ms = max(pull.age_ms for pull in pulls)
    for pull in sorted(pulls, key=lambda pull: -pull.age_ms):
        if pull.age_ms < end_age_ms - MAX_GAP_MS:
            return None
        end_age_ms = min(end_age_ms, pull.age_ms - (pull.duration_ms or 0))
    return (first_age_ms - end_age_ms) / 1000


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
