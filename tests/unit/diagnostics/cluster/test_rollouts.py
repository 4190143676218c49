from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.diagnostics.cluster.reports import Link, PullProgress
from spegel_gossip.diagnostics.cluster.rollouts import MAX_ROWS, rollout
from spegel_gossip.ledger.downloads import REGISTRY


def link(source, received=500, rate=100, *, is_active=True):
    return Link(source, received, rate, is_active)


def build(**links):
    return rollout(
        "app", {node: PullProgress("app", "pulling", 1000, tuple(of)) for node, of in links.items()}
    )


def outline(shape):
    return ["-" * row["depth"] + (row["name"] or "registry") for row in shape["tree"]]


def slowest(shape):
    return [(one["source"], row["name"]) for row in shape["tree"] for one in row["links"] if one["slowest"]]


def test_nodes_that_exchange_layers_still_descend_from_the_registry():
    shape = build(a=[link("b", 600), link(REGISTRY, 300)], b=[link(REGISTRY, 200), link("a", 700)])

    assert outline(shape) == ["registry", "-a", "--b"]
    assert (shape["upstream"], shape["peers"]) == (500, 1300)


def test_a_node_that_switched_sources_moves_to_its_current_one():
    shape = build(a=[link("former", 900, is_active=False), link("current", 10)])

    assert outline(shape) == ["current", "-a", "former"]


def test_a_holder_and_a_waiting_node_are_roots():
    assert outline(build(a=[link("holder")], waiting=[])) == ["holder", "-a", "waiting"]


def test_the_first_slow_link_of_a_chain_is_marked():
    shape = build(a=[link(REGISTRY)], b=[link("a", rate=21)], c=[link("b", rate=20)], d=[link("a")])

    assert slowest(shape) == [("a", "b")]


def test_a_fast_node_s_least_used_source_is_not_marked():
    shape = build(a=[link(REGISTRY)], b=[link("a", 900, 95), link("c", 50, 5)], c=[link("a", rate=30)])

    assert slowest(shape) == [("a", "c")]


def test_a_link_that_carried_only_the_config_is_not_the_slowest():
    config = link("b", received=1, rate=1, is_active=False)
    shape = build(a=[link(REGISTRY, is_active=False), config], b=[link("a", rate=900, is_active=False)])

    assert slowest(shape) == [(REGISTRY, "a")]


def test_a_large_tree_is_cut_but_keeps_its_slowest_link():
    links = {f"n{n}": [link(f"n{n // 2}" if n > 1 else REGISTRY)] for n in range(1, 1000)}
    shape = build(**links, n1000=[link("n500", rate=1)])

    assert slowest(shape) == [("n500", "n1000")]
    assert len(shape["tree"]) == 1001 - shape["more"] <= MAX_ROWS + 10


@given(
    st.dictionaries(st.sampled_from("abcdef"), st.lists(st.sampled_from([REGISTRY, *"abcdefg"]), unique=True))
)
def test_any_graph_yields_each_node_once_below_one_of_its_sources(graph):
    tree = build(**{node: map(link, sources) for node, sources in graph.items()})["tree"]

    assert sorted(row["name"] for row in tree) == sorted(set(graph).union(*graph.values()))
    path = []
    for row in tree:
        path[row["depth"] :] = [row["name"]]
        assert row["depth"] == 0 or row["links"][0]["source"] == path[-2]
