from types import SimpleNamespace

from spegel_gossip.diagnostics.key_report import KeyReport
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.messages import (
    DownloadProgress,
    KeyResult,
    SwarmState,
    TagVersion,
)
from spegel_gossip.routing.lookup.views import OwnerPoll

NAMES = {1: "a", 2: "b", 3: "c", 4: "d"}
OLD, NEW = Digest.of(b"v1"), Digest.of(b"v2")


def answer(*, is_young: bool = False, **fields) -> KeyResult:
    return KeyResult(is_young=is_young, has_same_view=True, **fields)


def report_of(*answers: KeyResult, holders: tuple[str, ...] = ()) -> KeyReport:
    owners = ("x", "y", "z")
    poll = OwnerPoll(owners, dict(zip(owners, answers, strict=False)), list(holders), len(holders), NAMES.get)
    return KeyReport(poll, SimpleNamespace(get=lambda _name: None, tcp_failure=lambda _name: None))


def test_a_silent_owner_is_listed_as_unanswered() -> None:
    owners = report_of(answer(), answer(is_young=True)).owners()

    assert [(one["name"], one["answered"], one["young"], one["agrees"]) for one in owners] == [
        ("x", True, False, True),
        ("y", True, True, True),
        ("z", False, False, False),
    ]


def test_tag_versions_are_merged_without_unknown_members_and_malformed_digests() -> None:
    first = TagVersion(pack_key(OLD), 1500, (3,)), TagVersion(pack_key(NEW), 1000, (2, 9))
    second = TagVersion(pack_key(NEW), 2500, (2, 1)), TagVersion(b"\x01short", 0, (1,))

    assert report_of(answer(versions=first), answer(versions=second)).namings() == [
        {"digest": str(NEW), "observed_at": 2.5, "holders": ["a", "b"]},
        {"digest": str(OLD), "observed_at": 1.5, "holders": ["c"]},
    ]


def test_each_download_is_listed_once_with_its_best_progress_and_its_parent() -> None:
    first = (
        DownloadProgress(2, 10, 100, None, 1),
        DownloadProgress(3, 0, 100, None, 0),
        DownloadProgress(4, 90, 100, None, 0),
    )
    second = (
        DownloadProgress(2, 30, 100, None, 0),
        DownloadProgress(1, 20, 100, 500, 0),
        DownloadProgress(9, 50, 100, None, 0),
    )

    report = report_of(answer(swarm=SwarmState(first)), answer(swarm=SwarmState(second)), holders=("d",))

    partials = [(one["name"], one["offset"], one["reads_from"]) for one in report.partials()]
    assert partials == [("a", 20, ""), ("b", 30, "a"), ("c", 0, "")]
    assert report.leases() == [{"holder": "a", "offset": 20, "total": 100, "age": 0.5}]
    kinds = [(one["name"], one["kind"]) for one in report.holders()]
    assert kinds == [("d", "complete"), ("a", "partial"), ("b", "partial")]


def test_advice_comes_from_a_settled_owner_if_there_is_one() -> None:
    young, settled = (SwarmState(why=why) for why in ("young", "settled"))

    assert report_of(answer(is_young=True, swarm=young), answer(swarm=settled)).advice == settled
    assert report_of(answer(is_young=True, swarm=young), answer()).advice == young
