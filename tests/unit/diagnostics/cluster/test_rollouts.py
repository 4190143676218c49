import pytest
from msgspec.structs import replace

from spegel_gossip.diagnostics.cluster.recent_pulls import RecentPulls
from spegel_gossip.diagnostics.cluster.reports import PullProgress, SourceProgress, StatusReport
from spegel_gossip.diagnostics.cluster.rollouts import MAX_LINKS, MAX_ROWS, Rollouts, rollout
from spegel_gossip.ledger.downloads import REGISTRY


def pull(seconds=10.0, *, began=1000, state="done", **sources):
    """Return a pull of 1,000 bytes that began `began` seconds ago."""
    links = tuple(
        SourceProgress(REGISTRY if name == "registry" else name, count, 1, is_active=False)
        for name, count in (sources or {"holder": 1000}).items()
    )
    took = round(seconds * 1000)
    return PullProgress("app", state, 1000, links, began * 1000, took, took)


def build(**pulls):
    return rollout(["app"], "d", pulls, live=pulls, silent=set())


def slow(shape):
    return [row["name"] for row in shape["tree"] if row["slow"]]


def test_each_node_has_one_row_and_the_bytes_add_up():
    shape = build(
        a=pull(registry=300, b=600, holder=100),
        b=pull(registry=200, a=700, state="pulling"),
        c=PullProgress("app", "warm", 0, ()),
    )

    assert [
        (row["name"], row["state"], row["received"], row["sent"], row["gone"]) for row in shape["tree"]
    ] == [
        (REGISTRY, "source", 0, 500, False),
        ("holder", "source", 0, 100, True),
        ("a", "done", 1000, 700, False),
        ("b", "pulling", 900, 600, False),
        ("c", "warm", 0, 0, False),
    ]
    assert [shape[key] for key in ("nodes", "done", "warm", "upstream", "peers")] == [3, 1, 1, 500, 1400]
    assert shape["seconds"] is None


def test_a_finished_roll_out_lasts_from_the_first_start_to_the_last_end():
    shape = build(
        a=pull(10, began=100), b=pull(30, began=95), c=pull(2, began=90), d=PullProgress("app", "warm", 0, ())
    )

    assert shape["seconds"] == 35


def test_pulls_with_a_pause_between_them_have_no_common_duration():
    assert build(a=pull(4, began=300), b=pull(4, began=20))["seconds"] is None


async def shapes_of(*, silent=frozenset(), **reports):
    pulls = RecentPulls()
    for node, own in reports.items():
        pulls.add(node, StatusReport(pulls=tuple(own)))
    return await Rollouts(pulls, live=reports, silent=silent).first(9)


async def rollouts_of(**reports):
    shapes = await shapes_of(**reports)
    return [(one["digest"], one["done"], one["nodes"], one["uncounted"]) for one in shapes]


async def test_a_tag_that_has_moved_has_a_roll_out_for_each_digest():
    old, new = replace(pull(), digest="old"), replace(pull(began=20), digest="new")

    assert await rollouts_of(a=[old, new], b=[old], c=[old]) == [("new", 1, 1, 0), ("old", 3, 3, 0)]


async def test_a_digest_has_one_roll_out_in_each_repository_whatever_its_names():
    def named(name, **sources):
        return replace(pull(**sources), image=f"r:5000/{name}", digest="sha256:d")

    shapes = await shapes_of(
        a=[named("app:v2", registry=1000), named("app:v1", registry=10)],
        b=[named("app@sha256:d"), named("other@sha256:d")],
    )

    assert [(one["names"], one["nodes"], one["upstream"]) for one in shapes] == [
        (["r:5000/app:v1", "r:5000/app:v2"], 2, 1000),
        (["r:5000/other@sha256:d"], 1, 0),
    ]


async def test_a_pull_without_a_digest_is_not_shown_and_silent_nodes_are_counted():
    known, unknown = replace(pull(), digest="d"), PullProgress("app", "pulling", 0, (), is_size_known=False)

    assert await rollouts_of(a=[known], b=[unknown], silent={"c"}) == [("d", 1, 1, 1)]


@pytest.mark.parametrize(
    "pulls",
    [
        pytest.param([pull(9), pull(10), pull(15)], id="the usual spread"),
        pytest.param([pull(0.2), pull(0.2), pull(3)], id="a short delay"),
        pytest.param([pull(1), pull(60)], id="too few to compare"),
        pytest.param([pull(60, registry=1000), pull(2, began=900), pull(2, began=800)], id="the first pull"),
        pytest.param(
            [pull(60, registry=1000), pull(61, n0=1000), *[pull(2, began=900)] * 3], id="the registry's pace"
        ),
        pytest.param([pull(10), pull(10), pull(100, state="pulling", holder=10_000)], id="more new layers"),
    ],
)
def test_a_healthy_roll_out_marks_no_node(pulls):
    shape = build(**{f"n{number}": one for number, one in enumerate(pulls)})

    assert slow(shape) == []
    assert not any(link["slowest"] for row in shape["tree"] for link in row["links"])


@pytest.mark.parametrize(
    "outlier", [pull(40), pull(10, state="pulling", holder=200)], ids=["done", "pulling"]
)
def test_a_node_far_behind_the_others_is_marked(outlier):
    assert slow(build(a=pull(registry=1000), b=pull(11), c=outlier)) == ["c"]


def test_an_earlier_slow_pull_from_the_registry_excuses_no_node():
    assert slow(build(a=pull(90, began=2000, registry=1000), b=pull(), c=pull(), d=pull(), e=pull(60))) == [
        "e"
    ]


def test_a_slow_node_is_marked_although_it_turned_to_the_registry():
    assert slow(build(a=pull(registry=1000), b=pull(began=900), c=pull(60, began=800, registry=1000))) == [
        "c"
    ]


def test_a_large_roll_out_is_cut_but_keeps_the_nodes_that_matter():
    many = pull(registry=1, **{f"n{number}": 9 for number in range(111)})
    shape = build(
        **{f"n{number}": pull() for number in range(1000)}, x=pull(60), y=pull(state="stalled"), z=many
    )

    *_, x, y, z = shape["tree"]
    assert (x["name"], y["name"], shape["more"]) == ("x", "y", 1003 - MAX_ROWS)
    assert (len(z["links"]), z["links"][-1]["source"], z["received"]) == (MAX_LINKS + 1, REGISTRY, 1000)
