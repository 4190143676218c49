import pytest

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.downloads import (
    FIRST_STEP_TIMEOUT,
    IDLE_TIMEOUT,
    MAX_DOWNLOADS,
    REPORT_INTERVAL,
    STALL_TIMEOUT,
    Downloads,
)
from spegel_gossip.routing.swarm.messages import ProgressState

A, B = (Digest.parse(f"sha256:{letter * 64}") for letter in "ab")
MIB = 1 << 20


def arriving(*digests: Digest) -> Downloads:
    downloads = Downloads()
    for digest in digests:
        downloads.requested(digest, offset=0, total=10 * MIB, now=0.0)
    return downloads


def byteless(downloads: Downloads) -> list[Digest]:
    return [one.digest for one in downloads.leases() if one.has_no_bytes]


def test_an_unrequested_blob_is_not_tracked() -> None:
    downloads = Downloads()
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.0)
    downloads.ended(A, is_done=True)
    assert downloads.report(0.0) is None


def test_progress_is_reported_twice_a_second() -> None:
    downloads = arriving(A)
    assert downloads.report(0.0) is not None
    assert downloads.report(REPORT_INTERVAL - 0.01) is None
    assert downloads.report(REPORT_INTERVAL) is not None


def test_a_lease_the_first_step_and_the_end_are_reported_at_once() -> None:
    downloads = arriving(A)
    downloads.report(0.0)
    downloads.leased(A, 7, now=0.0)
    report = downloads.report(0.01)
    assert report is not None
    assert report.downloads[0].token == 7
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.02)
    assert downloads.report(0.02) is not None
    downloads.changed(A, offset=2 * MIB, total=10 * MIB, now=0.03)
    assert downloads.report(0.03) is None
    downloads.ended(A, is_done=True)
    report = downloads.report(0.04)
    assert report is not None
    assert report.downloads[0].state is ProgressState.DONE


def test_only_urgent_downloads_are_reported_between_rounds() -> None:
    downloads = arriving(A, B)
    downloads.report(0.0)
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.1)
    assert downloads.next_report_at() == 0.0

    news = downloads.report(0.1)
    assert news is not None
    assert [one.digest for one in news.downloads] == [A]
    assert (news.sharing, news.is_growing) == (1, True)
    assert downloads.report(0.2) is None

    # The periodic report keeps its schedule, covers all downloads, and still reports the growth.
    assert downloads.next_report_at() == REPORT_INTERVAL
    everything = downloads.report(REPORT_INTERVAL)
    assert everything is not None
    assert [one.digest for one in everything.downloads] == [A, B]
    assert everything.is_growing


def test_an_ended_request_is_reported_at_once_and_repeated_once() -> None:
    downloads = arriving(A)
    downloads.attached(A, 5, parent="n1")
    downloads.report(0.0)
    downloads.request_aborted(A)
    for now in (0.1, REPORT_INTERVAL):
        report = downloads.report(now)
        assert report is not None
        [one] = report.downloads
        assert (one.state, one.parent) == (ProgressState.IDLE, "")
    assert downloads.report(1.0) is None
    assert downloads.next_report_at() is None

    assert downloads.is_abandoned(A, 0)
    assert not downloads.is_abandoned(A, 1), "it comes again, and goes on from there"

    downloads.requested(A, offset=0, total=10 * MIB, now=1.0)
    assert not downloads.is_abandoned(A, 0)
    report = downloads.report(1.0)
    assert report is not None
    assert report.downloads[0].state is ProgressState.ARRIVING


def test_the_end_of_a_download_is_reported_after_its_reports_had_stopped() -> None:
    downloads = arriving(A)
    downloads.request_aborted(A)
    for now in (0.0, 1.0):
        assert downloads.report(now) is not None
    downloads.ended(A, is_done=True)
    for now in (2.0, 3.0):
        report = downloads.report(now)
        assert report is not None
        assert report.downloads[0].state is ProgressState.DONE
    assert downloads.report(4.0) is None


def test_a_lease_outlives_the_request_that_got_it() -> None:
    downloads = arriving(A)
    downloads.leased(A, 7, now=0.0)
    downloads.request_aborted(A)
    report = downloads.report(0.0)
    assert report is not None
    assert (report.downloads[0].state, report.sharing) == (ProgressState.ARRIVING, 1)
    assert byteless(downloads) == [A]


def test_a_new_request_clears_the_lease_until_it_is_granted_again() -> None:
    downloads = arriving(A)
    downloads.leased(A, 7, now=0.0)
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.0)
    downloads.requested(A, offset=MIB, total=10 * MIB, now=0.0)
    assert not downloads.leases()
    downloads.request_aborted(A)
    report = downloads.report(0.0)
    assert report is not None
    [one] = report.downloads
    assert (one.state, one.token) == (ProgressState.IDLE, 0), "its owner keeps no place for it"


def test_a_lease_or_source_reactivates_an_idle_download() -> None:
    downloads = arriving(A, B)
    for digest in (A, B):
        downloads.request_aborted(digest)
    downloads.leased(A, 7, now=0.0)
    downloads.attached(B, 3, "o", "n1")
    assert [one.digest for one in downloads.leases()] == [A]
    assert not any(downloads.is_abandoned(digest, 0) for digest in (A, B))


def test_an_end_is_reported_twice_and_lasts_until_the_next_pull() -> None:
    downloads = arriving(A)
    downloads.ended(A, is_done=False)
    assert downloads.report(1.0) is not None
    assert downloads.report(2.0) is not None
    assert downloads.report(3.0) is None
    assert downloads.next_report_at() is None
    # Readers of the partial copy may check after the last report.
    assert downloads.is_abandoned(A, 5 * MIB)
    downloads.requested(A, offset=5 * MIB, total=10 * MIB, now=4.0)
    assert not downloads.is_abandoned(A, 5 * MIB)


def test_a_late_end_event_does_not_end_a_resumed_pull() -> None:
    downloads = arriving(A, B)
    for digest in (A, B):
        downloads.ended(digest, is_done=False)
    downloads.leased(A, 7, now=0.1)
    downloads.changed(B, offset=MIB, total=10 * MIB, now=0.1)
    assert [one.digest for one in downloads.leases()] == [A]
    assert not any(downloads.is_abandoned(digest, MIB) for digest in (A, B))
    report = downloads.report(0.1)
    assert report is not None
    assert {one.state for one in report.downloads} == {ProgressState.ARRIVING}


def test_an_ingest_that_a_cancelled_pull_left_behind_is_forgotten() -> None:
    downloads = arriving(A)
    assert downloads.report(IDLE_TIMEOUT) is not None
    assert downloads.next_report_at() is None


def test_progress_of_any_download_shows_that_the_link_is_alive() -> None:
    downloads = arriving(A, B)
    downloads.leased(B, 7, now=0.0)
    downloads.attached(A, 5)
    report = downloads.report(0.0)
    assert report is not None
    assert not report.is_growing
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.1)
    report = downloads.report(0.1)
    assert report is not None
    assert (report.is_growing, report.sharing) == (True, 1)


def test_a_queued_lease_shares_the_link_with_running_downloads() -> None:
    downloads = arriving(A, B)
    for digest in (A, B):
        downloads.leased(digest, 7, now=0.0)
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.1)
    report = downloads.report(0.1)
    assert report is not None
    assert report.sharing == 2


def test_a_resumed_lease_also_waits_for_its_first_write() -> None:
    downloads = arriving(A)
    downloads.attached(A, 5)
    downloads.changed(A, offset=3 * MIB, total=10 * MIB, now=0.1)
    downloads.leased(A, 7, now=0.0)
    assert byteless(downloads) == [A]
    downloads.changed(A, offset=4 * MIB, total=10 * MIB, now=0.2)
    assert byteless(downloads) == []


def test_a_lease_is_byteless_until_its_first_step() -> None:
    downloads = arriving(A, B)
    downloads.leased(A, 7, now=0.0)
    assert byteless(downloads) == [A]
    downloads.changed(A, offset=MIB, total=10 * MIB, now=0.1)
    assert byteless(downloads) == []
    assert [one.digest for one in downloads.leases()] == [A]


def test_the_number_of_tracked_downloads_is_bounded() -> None:
    downloads = Downloads()
    for number in range(MAX_DOWNLOADS + 10):
        downloads.requested(Digest("sha256", f"{number:064x}"), offset=0, total=1, now=0.0)
    report = downloads.report(0.0)
    assert report is not None
    assert len(report.downloads) == MAX_DOWNLOADS


def fetching(*steps: float, lease: Digest = A) -> Downloads:
    """Return a tracker whose leased download grew by 1 MiB at each of the given times."""
    downloads = arriving(A, B)
    downloads.leased(lease, 7, now=0.0)
    for number, now in enumerate(steps, 1):
        downloads.changed(lease, offset=number * MIB, total=100 * MIB, now=now)
    return downloads


def given_back(downloads: Downloads, *, until: float) -> float | None:
    """Return when the first lease was released."""
    now = 0.0
    while now < until:
        now += REPORT_INTERVAL
        report = downloads.report(now)
        if report and any(one.token and one.state is ProgressState.IDLE for one in report.downloads):
            return now
    return None


def test_a_stalled_lease_is_released_and_readers_stop_waiting() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    assert given_back(downloads, until=60.0) == 2.5
    assert downloads.is_abandoned(A, 3 * MIB)
    downloads.report(3.0)
    downloads.changed(A, offset=4 * MIB, total=100 * MIB, now=3.1)
    report = downloads.report(3.5)
    assert report is not None
    assert [one.digest for one in report.downloads] == [B], "what drips in is no news"


def test_a_late_first_byte_revives_a_released_lease() -> None:
    downloads = arriving(A)
    downloads.leased(A, 7, now=0.0)
    assert given_back(downloads, until=60.0) == 10.0
    assert downloads.is_abandoned(A, 0)
    downloads.changed(A, offset=MIB, total=100 * MIB, now=12.0)
    assert [one.digest for one in downloads.leases()] == [A]
    report = downloads.report(12.0)
    assert report is not None
    [one] = report.downloads
    assert (one.token, one.state) == (7, ProgressState.ARRIVING)


def test_a_past_pause_raises_the_stall_timeout() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    assert given_back(downloads, until=60.0) == 2.5
    for number, now in enumerate((5.0, 5.1, 5.2), 4):
        downloads.changed(A, offset=number * MIB, total=100 * MIB, now=now)
    assert [one.digest for one in downloads.leases()] == [A]
    downloads.report(5.2 + 4.7)
    assert [one.digest for one in downloads.leases()] == [A]
    downloads.report(5.2 + 2 * 4.7)
    assert downloads.leases() == []


def test_the_stall_timeout_grows_with_the_number_of_leases() -> None:
    digests = [Digest.parse(f"sha256:{number:064}") for number in range(12)]
    downloads = arriving(*digests)
    for token, digest in enumerate(digests, 1):
        downloads.leased(digest, token, now=0.0)
    now, turns = 0.0, 120
    for turn in range(turns):  # a step every 0.2 s, and each lease has every twelfth
        now = turn / 5
        digest = digests[turn % len(digests)]
        downloads.changed(digest, offset=(1 + turn // len(digests)) * MIB, total=100 * MIB, now=now)
        downloads.report(now)
    assert len(downloads.leases()) == len(digests)

    downloads.report(now + 3 * STALL_TIMEOUT)
    assert downloads.leases() == [], "nobody gets anything"


def test_a_lease_without_progress_is_released_while_others_continue() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.leased(B, 8, now=0.3)
    now = 0.3
    for number in range(1, 20):
        now = number / 2
        downloads.changed(B, offset=number * MIB, total=100 * MIB, now=now)
        downloads.report(now)
        if now < 2 * STALL_TIMEOUT:
            assert len(downloads.leases()) == 2
    assert [one.digest for one in downloads.leases()] == [B]


def test_an_idle_link_does_not_count_as_stalled() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.changed(A, offset=100 * MIB, total=100 * MIB, now=0.4)  # the commit takes a while
    downloads.leased(B, 8, now=0.4)
    downloads.report(8.0)
    downloads.changed(B, offset=MIB, total=100 * MIB, now=8.1)
    downloads.report(8.5)
    assert {one.digest for one in downloads.leases()} == {A, B}


def test_a_registry_may_be_slower_than_the_one_before() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.ended(A, is_done=True)
    downloads.leased(B, 8, now=1.0)
    for number in range(1, 10):
        downloads.changed(B, offset=number * MIB, total=100 * MIB, now=1.0 + 3.0 * number)
        downloads.report(1.0 + 3.0 * number)
    assert [one.digest for one in downloads.leases()] == [B]


def test_a_slow_registry_takes_no_lease_away() -> None:
    assert given_back(fetching(10.0, 20.0, 30.0), until=100.0) is None


def test_a_lease_without_bytes_is_released_only_if_the_others_stall() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.leased(B, 8, now=0.3)
    given_back(downloads, until=60.0)
    assert downloads.leases() == []
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.leased(B, 8, now=0.3)
    for number in range(4, 40):
        now = (number - 3) / 2
        downloads.changed(A, offset=number * MIB, total=100 * MIB, now=now)
        downloads.report(now)
    assert len(downloads.leases()) == 2


def test_the_first_write_timeout_is_ten_seconds_per_blob() -> None:
    downloads = arriving(A)
    downloads.leased(A, 7, now=0.0)
    assert given_back(downloads, until=60.0) == FIRST_STEP_TIMEOUT
    downloads = arriving(A, B)
    downloads.leased(A, 7, now=0.0)
    assert given_back(downloads, until=60.0) == 2 * FIRST_STEP_TIMEOUT


@pytest.mark.parametrize("steps", [(0.5,), (0.4, 0.5)])
def test_an_early_stall_gets_the_first_write_timeout(steps: tuple[float, ...]) -> None:
    # Two blobs share the link.
    assert given_back(fetching(*steps), until=60.0) == 0.5 + 2 * FIRST_STEP_TIMEOUT


def test_a_blob_that_has_all_its_bytes_is_kept_for_minutes() -> None:
    downloads = fetching(0.1, 0.2, 0.3)
    downloads.changed(A, offset=100 * MIB, total=100 * MIB, now=0.4)
    assert given_back(downloads, until=300.0) is None
