"""The twin test's judge notices each kind of difference, and excuses only what the manual lists."""

from dataclasses import replace

import pytest

from twin.attempt import Attempt, Result, Situation
from twin.changes import CHANGES
from twin.draw import draw
from twin.exceptions import exception_for
from twin.oracle import differences
from twin.registry import LOGINS, Request
from twin.scenario import Change, Fault, Pull, Scenario, Setup, Story
from twin.verdict import shrink


def request(method="HEAD", path="manifests/v1", *, scheme="https", body="", **outcome):
    return Request("node", "registry", scheme, method, f"/v2/team/app/{path}", {}, body, **outcome)


RESOLVE, FAILING = request(status=200), request(status=503, has_failed=True, met_fault=True)
PULLED, DENIED = Result("new", "", 1.0, (RESOLVE,)), Result(None, "pull access denied", 1.0)
DOWN = Result(None, "unexpected status: 503 Service Unavailable", 1.0, (FAILING,))
HELD, OUTAGE = Situation("new", at_peer="new", confirmed="new"), Pull(faults=(Fault(503),))
FROM_CLUSTER = Result("new", "", 1.0)
TEST = request(path="manifests/sha256:0123", is_test=True)


def attempt(plain=PULLED, mirrored=PULLED, **changes):
    return replace(Attempt("2.4.3", Setup(), Story(), Pull(), Situation("new"), plain, mirrored), **changes)


def unlisted(one):
    return [found.kind for found in differences(one, judges_time=True) if not exception_for(one, found)]


@pytest.mark.parametrize(
    ("kind", "one"),
    [
        ("failed", attempt(PULLED, DENIED)),
        ("other image", attempt(PULLED, replace(PULLED, image="old"))),
        ("not refused", attempt(DENIED, FROM_CLUSTER, situation=HELD)),
        ("not refused", attempt(DOWN, replace(FROM_CLUSTER, image="old"), situation=HELD, pull=OUTAGE)),
        (
            "not refused",
            attempt(DOWN, FROM_CLUSTER, situation=HELD, pull=Pull(faults=(Fault(503, host="cache"),))),
        ),
        ("other error", attempt(DOWN, DENIED, pull=Pull(faults=(Fault(503, is_once=True),)))),
        ("other error", attempt(DENIED, replace(DENIED, error='scheme "registry-error"'))),
        (
            "leaked credential",
            attempt(PULLED, replace(PULLED, requests=(request(scheme="http", body=LOGINS["right"][1]),))),
        ),
        ("more requests", attempt(DOWN, replace(DOWN, requests=(FAILING,) * 3))),
        ("needless test pull", attempt(DOWN, replace(DOWN, requests=(TEST,)))),
        ("stray content", attempt(DOWN, replace(DOWN, contents={"registry/team/app:probe"}))),
        (
            "not from the peer",
            attempt(PULLED, replace(PULLED, requests=(RESOLVE, request("GET", "blobs/a"))), situation=HELD),
        ),
        ("late outage cover", attempt(DOWN, DOWN, situation=HELD, pull=OUTAGE, retry=1)),
        ("no outage cover", attempt(DOWN, DOWN, situation=HELD, pull=OUTAGE, retry=2)),
        ("false finding", attempt(findings=(("registry", "registry-1.lab is considered down"),))),
        ("late", attempt(PULLED, replace(PULLED, seconds=5.1))),
    ],
)
def test_a_difference_is_noticed(kind, one):
    assert unlisted(one) == [kind]


def test_equal_pulls_and_a_covered_outage_pass():
    assert unlisted(attempt()) == []
    assert unlisted(attempt(DOWN, FROM_CLUSTER, situation=HELD, pull=OUTAGE)) == []


def test_a_seed_replays_its_draw_and_the_seeds_draw_every_change():
    scenarios = [draw(seed) for seed in range(20)]
    steps = [step for one in scenarios for story in one.stories for step in story.steps]

    assert draw(7) == scenarios[7]
    assert {step.what for step in steps if isinstance(step, Change)} == set(CHANGES)


def test_a_failure_shrinks_to_what_it_needs():
    def fails(scenario):
        steps = (step for story in scenario.stories if story.has_cdn for step in story.steps)
        return any(isinstance(step, Pull) and step.login == "none" for step in steps)

    large = next(filter(fails, map(draw, range(20))))

    assert shrink(large, fails) == Scenario((Story((Pull(login="none"),), has_cdn=True),))
