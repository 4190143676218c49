import pytest

from spegel_gossip.config.values import parse_free_space
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.retention import KeptLayer, choose_releases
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


@pytest.mark.parametrize("text", ["25", "0.25", "101%", "-1%", "nan%", ""])
def test_an_ambiguous_or_impossible_floor_is_refused(text):
    with pytest.raises(ConfigError, match="25%"):
        parse_free_space(text)
