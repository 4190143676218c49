"""Spare placement in a simulated cluster: each holder runs the node's `Placement` on what it can see."""

import random
from collections import Counter

import pytest

from spegel_gossip.replication.spares.placement import Copies, Placement

DELAY = 30.0


class Image:
    def __init__(self, key, size, own):
        self.key, self.size, self.own = key, size, set(own)
        self.spare = set()
        self.views = {}

    @property
    def holders(self):
        return self.own | self.spare


class Cluster:
    def __init__(self, *, nodes=30, images=150, zones=3, wanted=2):
        rng = random.Random(36)
        self.zones = {f"n{n}": f"z{n % zones}" if zones else "" for n in range(nodes)}
        self.zone_count = max(zones, 1)
        names = list(self.zones)
        self.images = [
            Image(f"image{n}", int(rng.lognormvariate(18, 1)), rng.sample(names, rng.choice([1, 1, 1, 2, 5])))
            for n in range(images)
        ]
        self.wanted, self.now, self.moved = wanted, 0.0, 0
        self.run(2 * DELAY, step=DELAY)
        self.moved = 0

    def run(self, seconds, *sides, step=5.0, images=None):
        """Let time pass. Members see only their own side of a partition; those on no side are down."""
        visible = [{name: self.zones[name] for name in side} for side in sides or [self.zones]]
        for _ in range(int(seconds / step)):
            self.now += step
            for zones in visible:
                for image in images or self.images:
                    self._review(image, zones)

    def _review(self, image, zones):
        # All holders act on the same snapshot, as if at the same instant.
        copies = Copies(own=frozenset(zones.keys() & image.own), spare=frozenset(zones.keys() & image.spare))
        for node in copies.complete:
            fresh = Placement(node=node, key=image.key, wanted=self.wanted, delay=DELAY, created_at=self.now)
            view = image.views.setdefault(node, fresh)
            view.observe(copies, zones, self.now)
            for target in view.targets(zones, self.now):
                image.spare.add(target)
                self.moved += image.size
            if view.is_surplus(self.now):
                image.spare.remove(node)
                del image.views[node]

    def lose(self, node):
        """Remove a node, and return the bytes that fell below the wanted nodes, and nodes or zones."""
        del self.zones[node]
        for image in self.images:
            image.own.discard(node)
            image.spare.discard(node)
        short = [image for image in self.images if not self.is_enough(image.holders)]
        return sum(one.size for one in short if len(one.holders) < self.wanted), sum(
            one.size for one in short
        )

    def is_enough(self, holders):
        zones = min(self.wanted, self.zone_count)
        return len(holders) >= self.wanted and len({self.zones[name] for name in holders}) >= zones

    def assert_exactly_enough(self):
        for image in self.images:
            assert self.is_enough(image.holders)
            assert not any(self.is_enough(image.holders - {spare}) for spare in image.spare)


@pytest.mark.parametrize("wanted", [1, 2, 3])
@pytest.mark.parametrize("zones", [0, 1, 2, 3])
def test_every_image_gets_enough_copies_and_zones_and_no_more(zones, wanted):
    Cluster(zones=zones, wanted=wanted).assert_exactly_enough()


@pytest.mark.parametrize(
    ("nodes", "images"), [(100, 1000), pytest.param(1000, 10_000, marks=pytest.mark.slow)]
)
def test_losing_a_node_moves_little_more_than_what_was_lost(nodes, images):
    cluster = Cluster(nodes=nodes, images=images)
    spares = Counter(name for image in cluster.images for name in image.spare)
    assert max(spares.values()) < 4 * spares.total() / nodes
    cluster.run(DELAY, step=DELAY)
    too_few = []
    for n in range(10):
        before, node = cluster.moved, f"n{n}"
        affected = [image for image in cluster.images if node in image.holders]
        below_nodes, below_nodes_or_zones = cluster.lose(node)
        cluster.run(2 * DELAY, step=DELAY, images=affected)
        assert cluster.moved - before == below_nodes_or_zones
        too_few.append(below_nodes)
        print(f"{node}: {below_nodes_or_zones / below_nodes:.2f}")  # noqa: T201 - for -rP

    cluster.run(2 * DELAY, step=DELAY)
    print(f"all: {cluster.moved / sum(too_few):.2f}")  # noqa: T201
    assert cluster.moved <= 1.2 * sum(too_few)
    cluster.assert_exactly_enough()


def test_a_join_moves_nothing():
    cluster = Cluster()
    cluster.zones |= {f"new{n}": f"z{n}" for n in range(5)}

    cluster.run(3 * DELAY)

    assert cluster.moved == 0


def test_a_rolling_restart_moves_nothing():
    cluster = Cluster(nodes=6, wanted=3)
    cluster.run(DELAY)

    for node in cluster.zones:
        cluster.run(DELAY - 5, cluster.zones.keys() - {node})
        for image in cluster.images:
            image.views.pop(node, None)
    cluster.run(3 * DELAY)

    assert cluster.moved == 0


@pytest.mark.parametrize("seconds", [DELAY, 3 * DELAY])
def test_only_a_long_partition_adds_copies_and_they_go_when_it_heals(seconds):
    cluster = Cluster()
    cluster.run(DELAY)
    names = list(cluster.zones)

    cluster.run(seconds, names[:10], names[10:])
    moved = cluster.moved
    cluster.run(3 * DELAY)

    assert bool(moved) == (seconds > DELAY)
    assert cluster.moved == moved
    cluster.assert_exactly_enough()


def test_a_node_that_already_has_the_blobs_is_preferred_unless_it_declines():
    zones = dict.fromkeys("abcdefgh", "")
    view = Placement(node="a", key="image", wanted=2, delay=0, created_at=0)

    for name in "bcd":
        view.observe(Copies(own=frozenset("a"), related=frozenset(name)), zones, 0)
        assert view.targets(zones, 0) == [name]
    assert view.targets(zones, 0, pending="e") == ["e"]
    assert view.targets(zones, 0, is_excluded=lambda name: name != "h") == ["h"]
