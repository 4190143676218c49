"""Merges the owners' responses about a blob or tag into the JSON of `explain`, `holders` and `ring`."""

from collections.abc import Iterable

from msgspec import structs

from spegel_gossip.diagnostics.admin.shapes import (
    ExplainedArrivalShape,
    ExplainedHolderShape,
    ExplainedLeaseShape,
    ExplainedOwnerShape,
    NamingShape,
)
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.routing.directory.messages import DownloadProgress
from spegel_gossip.routing.lookup.views import NO_ANSWER, OwnerPoll, digest_of, newest_answer


class KeyReport:
    def __init__(self, poll: OwnerPoll, gossip: Gossip) -> None:
        self.poll = poll
        self._gossip = gossip
        answers = poll.answers.values()

        newest = newest_answer(answers)
        self.digest = digest_of(newest.digest)
        """The newest digest that is known for a tag."""
        self.observed_at = newest.observed_at_ms / 1000
        self.purged_at = max((answer.purged_at_ms for answer in answers), default=0) / 1000

        swarms = [answer.swarm for answer in answers if answer.swarm is not None]
        self.waiting = max((swarm.waiting for swarm in swarms), default=0)
        self._omits_downloads = any(swarm.receivers > len(swarm.arrivals) for swarm in swarms)
        self._downloads = {
            name: download
            for download in _merge_downloads(one for swarm in swarms for one in swarm.arrivals)
            if (name := poll.name_of(download.holder)) and name not in poll.holders
        }
        settled_first = (answer.swarm for answer in sorted(answers, key=lambda answer: answer.is_young))
        self.advice = next((swarm for swarm in settled_first if swarm and swarm.why), None)

    @property
    def is_partial(self) -> bool:
        """Whether `holders` may omit nodes."""
        return self.poll.total != len(self.poll.holders) or self._omits_downloads

    def owners(self) -> list[ExplainedOwnerShape]:
        answers = {name: self.poll.answers.get(name, NO_ANSWER) for name in self.poll.owners}
        return [
            {
                "name": name,
                "state": self._state_of(name),
                "answered": name in self.poll.answers,
                "young": answer.is_young,
                "agrees": answer.has_same_view,
            }
            for name, answer in answers.items()
        ]

    def holders(self) -> list[ExplainedHolderShape]:
        partial = sorted(name for name, download in self._downloads.items() if download.offset)
        return [
            *(self._holder(name, "complete") for name in self.poll.holders),
            *(self._holder(name, "partial") for name in partial),
        ]

    def leases(self) -> list[ExplainedLeaseShape]:
        return [
            {"holder": name, "offset": one.offset, "total": one.total, "age": one.lease_age_ms / 1000}
            for name, one in self._downloads.items()
            if one.lease_age_ms is not None
        ]

    def partials(self) -> list[ExplainedArrivalShape]:
        return [
            {
                "name": name,
                "zone": self._zone_of(name),
                "state": self._state_of(name),
                "offset": download.offset,
                "total": download.total,
                "reads_from": self.poll.name_of(download.parent) or "",
            }
            for name, download in self._downloads.items()
        ]

    def namings(self) -> list[NamingShape]:
        versions = [version for answer in self.poll.answers.values() for version in answer.versions]
        versions.sort(key=lambda version: (-version.observed_at_ms, version.digest))
        merged: dict[bytes, NamingShape] = {}
        for version in versions:
            if (digest := digest_of(version.digest)) is not None:
                naming = merged.setdefault(
                    version.digest,
                    {"digest": str(digest), "observed_at": version.observed_at_ms / 1000, "holders": []},
                )
                naming["holders"] = sorted({*naming["holders"], *self.poll.names(version.holders)})
        return list(merged.values())

    def _holder(self, name: str, kind: str) -> ExplainedHolderShape:
        shape: ExplainedHolderShape = {
            "name": name,
            "zone": self._zone_of(name),
            "kind": kind,
            "state": self._state_of(name),
        }
        if (tcp_failure := self._gossip.tcp_failure(name)) is not None:
            shape["trouble"] = tcp_failure.fault.value
            shape["remedy"] = tcp_failure.remedy()
        return shape

    def _zone_of(self, name: str) -> str:
        member = self._gossip.get(name)
        return "" if member is None else member.record.zone

    def _state_of(self, name: str) -> str:
        member = self._gossip.get(name)
        return "unknown" if member is None else member.state.name.lower()


def _merge_downloads(reports: Iterable[DownloadProgress]) -> list[DownloadProgress]:
    """Return one entry per node: first those with a lease, then those with the most bytes."""

    def order(download: DownloadProgress) -> tuple[bool, int, int]:
        return download.lease_age_ms is None, -download.offset, download.holder

    merged: dict[int, DownloadProgress] = {}
    for report in reports:
        known = merged.get(report.holder, report)
        # Several owners receive progress reports, but only the one that assigned the parent knows it.
        merged[report.holder] = structs.replace(
            min(known, report, key=order), parent=known.parent or report.parent
        )
    return sorted(merged.values(), key=order)
