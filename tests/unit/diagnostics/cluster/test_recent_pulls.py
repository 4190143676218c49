from spegel_gossip.diagnostics.cluster import recent_pulls
from spegel_gossip.diagnostics.cluster.recent_pulls import RecentPulls
from spegel_gossip.diagnostics.cluster.reports import PullProgress, StatusReport


def test_beyond_the_budget_the_images_that_are_shown_last_are_only_counted(monkeypatch):
    monkeypatch.setattr(recent_pulls, "MAX_BYTES", 50_000)
    done = [PullProgress("app:v1", "done", 1, (), age_ms=age, digest=str(age)) for age in range(30)]
    report = StatusReport(pulls=(*done, PullProgress("running", "pulling", 1, (), age_ms=99, digest="r")))
    pulls = RecentPulls()

    for node in range(100):
        pulls.add(f"n{node}", report)

    assert (pulls.count, pulls.images()[:2]) == (31, [("running", "r"), ("app", "0")])
    assert len(pulls.images()) < 5
    assert all(len(pulls.of(image)) == 100 for image in pulls.images())
