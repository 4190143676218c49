from types import SimpleNamespace

import pytest

from spegel_gossip.config import default_of
from spegel_gossip.config.values import parse_free_space
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.retention import KeptLayer, choose_releases, remaining_layers
from spegel_gossip.stores.containerd.space import DiskSpace, SpaceLimits

LAYERS = [KeptLayer(digest=Digest.of(bytes([n])), size=10, pulled_at=n) for n in range(100)]


def test_replicated_layers_are_released_first_and_then_the_oldest():
    chosen = choose_releases(LAYERS, 21, node="a", holders={LAYERS[50].digest: ["b"]})

    assert chosen == [LAYERS[50], LAYERS[0], LAYERS[1]]


def test_two_nodes_under_pressure_release_different_layers():
    by_a, by_b = (
        choose_releases(LAYERS, 300, node=node, holders={layer.digest: [peer] for layer in LAYERS})
        for node, peer in ("ab", "ba")
    )

    assert len({*by_a, *by_b}) == 60


@pytest.mark.parametrize(
    ("floor", "budget", "headroom"),
    [("25%", None, 500), ("37.5 %", None, -750), ("0", None, 3000), ("2KiB", None, 952), ("25%", 60, -40)],
)
def test_the_tighter_limit_decides(floor, budget, headroom):
    limits = SpaceLimits(parse_free_space(floor), budget)

    assert limits.headroom(DiskSpace(total=10_000, free=3000), used=100) == headroom


@pytest.mark.parametrize(("free", "has_room"), [(200, True), (170, True), (155, False)])
def test_the_default_floor_is_between_the_kubelets_eviction_and_collection_thresholds(free, has_room):
    assert (default_of("min_free_space").headroom(DiskSpace(total=1000, free=free)) > 0) == has_room


def test_a_pull_needs_the_layers_from_the_first_requested_one_of_the_newest_image():
    base, shared, new, old = LAYERS[:4]
    manifests = [SimpleNamespace(layers=[base, shared, new]), SimpleNamespace(layers=[shared, old])]

    assert remaining_layers(manifests, {shared.digest}) == [shared, new]
    assert remaining_layers(manifests, {new.digest, old.digest}) == [new, old]


@pytest.mark.parametrize("text", ["25", "0.25", "101%", "-1%", "nan%", ""])
def test_an_ambiguous_or_impossible_floor_is_refused(text):
    with pytest.raises(ConfigError, match="25%"):
        parse_free_space(text)
