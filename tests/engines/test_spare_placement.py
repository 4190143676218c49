"""Spare placement in a simulated cluster: each holder runs the node's `Placement` on its own view.

Holders notice a death at different times, copies take time, and a copy is invisible until it is complete.
"""

import random
from collections import Counter

import pytest

from spegel_gossip.replication.spares.placement import Copies, Placement

DELAY = 30.0
MAX_DETECTION_TIME = 20.0
BYTES_PER_SECOND = 1e6, 20e6


class Image:
    def __init__(self, key, size, own):
        self.key, self.size, self.own = key, size, set(own)
        self.spare = set()
        self.views = {}
        self.pending = {}  # The targets that accepted each holder's offers.
        self.copying_until = {}

    @property
    def holders(self):
        return self.own | self.spare


class Cluster:
    def __init__(self, *, nodes=30, images=150, zones=3, wanted=2, is_settled=True):
        self.rng = rng = random.Random(36)
        self.zones = {f"n{n}": f"z{n % zones}" if zones else "" for n in range(nodes)}
        self.zone_count = max(zones, 1)
        names = list(self.zones)
        self.images = [
            Image(f"image{n}", int(rng.lognormvariate(18, 1)), rng.sample(names, rng.choice([1, 1, 1, 2, 5])))
            for n in range(images)
        ]
        self.wanted, self.now, self.moved = wanted, 0.0, 0
        self.before_loss, self.noticed_at = {}, {}
        if is_settled:
            self.settle(step=1000 * DELAY)
        self.moved = 0

    def settle(self, *, step=5.0, images=None):
        """Run until all delays have passed and all copies are complete."""
        self.run(2 * max(DELAY, step), step=step, images=images)
        while copying := [image for image in images or self.images if image.copying_until]:
            self.run(step, step=step, images=copying)

    def run(self, seconds, *sides, step=5.0, images=None):
        """Let time pass. Members see only their own side of a partition; those on no side are down."""
        visible = [{name: self.zones[name] for name in side} for side in sides or [self.zones]]
        for _ in range(int(seconds / step)):
            self.now += step
            for zones in visible:
                for image in images or self.images:
                    self._review(image, zones)

    def _review(self, image, zones):
        for target in [name for name, until in image.copying_until.items() if until <= self.now]:
            del image.copying_until[target]
            image.spare.add(target)
        # The holders do not see what the others decide in the same step.
        copies = Copies(own=frozenset(image.own), spare=frozenset(image.spare))
        for node in sorted(zones.keys() & image.holders):
            members = self.before_loss if self.now < self.noticed_at.get(node, 0) else zones
            fresh = Placement(node=node, key=image.key, wanted=self.wanted, delay=DELAY, created_at=self.now)
            view = image.views.setdefault(node, fresh)
            view.observe(copies, members, self.now)
            image.pending[node] = view.targets(members, self.now, pending=image.pending.get(node, ()))
            for target in sorted(image.pending[node] - image.copying_until.keys()):
                image.copying_until[target] = self.now + image.size / self.rng.uniform(*BYTES_PER_SECOND)
                self.moved += image.size
            if view.is_surplus(self.now):
                image.spare.remove(node)
                del image.views[node]

    def lose(self, node):
        """Kill a node and recover. Return the bytes moved, short of nodes, and short of nodes or zones."""
        self.before_loss, self.moved = dict(self.zones), 0
        del self.zones[node]
        self.noticed_at = {name: self.now + self.rng.uniform(0, MAX_DETECTION_TIME) for name in self.zones}
        affected = [image for image in self.images if node in image.holders]
        below_nodes = sum(image.size for image in affected if len(image.holders) <= self.wanted)
        below_either = sum(image.size for image in affected if not self.is_enough(image.holders - {node}))
        self.settle(images=affected)
        for image in affected:
            image.own.discard(node)
            image.spare.discard(node)
        return self.moved, below_nodes, below_either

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


@pytest.mark.parametrize("zones", [0, 3])
@pytest.mark.parametrize(
    ("nodes", "images", "wanted"), [(50, 500, 3), pytest.param(1000, 10_000, 2, marks=pytest.mark.slow)]
)
def test_losing_a_node_moves_little_more_than_what_was_lost(nodes, images, wanted, zones):
    cluster = Cluster(nodes=nodes, images=images, wanted=wanted, zones=zones)
    spares = Counter(name for image in cluster.images for name in image.spare)
    assert max(spares.values()) < 4 * spares.total() / nodes

    losses = [cluster.lose(f"n{n}") for n in range(10)]

    for moved, below_nodes, below_either in losses:
        assert 0 < moved <= 1.2 * (below_either if zones else below_nodes)
    cluster.moved = 0
    cluster.settle(step=DELAY)
    assert cluster.moved == 0
    cluster.assert_exactly_enough()
    for column, name in enumerate(["nodes", "nodes or zones"], start=1):
        overall = sum(loss[0] for loss in losses) / sum(loss[column] for loss in losses)
        worst = max(loss[0] / loss[column] for loss in losses)
        print(f"moved / short of {name}: {overall:.2f}, worst loss {worst:.2f}")  # noqa: T201 - for -rP


def test_nodes_that_join_during_a_slow_copy_cause_no_duplicate():
    cluster = Cluster(wanted=3, is_settled=False)
    cluster.run(DELAY + 5)
    started = cluster.moved

    cluster.zones |= {f"new{n}": f"z{n % 3}" for n in range(30)}
    cluster.settle()

    assert cluster.moved == started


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
    cluster.settle()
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


@pytest.mark.parametrize(("node", "old"), ["ab", "ba"])
def test_a_holder_on_an_older_release_counts_but_never_coordinates(node, old):
    zones = dict.fromkeys("abcd", "")
    view = Placement(node=node, key="image", wanted=3, delay=0, created_at=0)

    view.observe(Copies(own=frozenset("ab"), passive=frozenset(old)), zones, 0)

    assert len(view.targets(zones, 0)) == 1


@pytest.mark.parametrize(("collecting", "most_copies"), [(30, 5), (2, 3)])
def test_kubelets_that_remove_each_new_spare_do_not_make_it_circle(collecting, most_copies):
    zones = {f"n{n}": "" for n in range(30)}
    view = Placement(node="n0", key="image", wanted=2, delay=DELAY, created_at=0)
    spare, copied = set(), []

    for now in range(0, 7 * 86_400, 100):
        if now % 300 == 0:
            spare -= set(copied[:collecting])
        view.observe(Copies(own=frozenset({"n0"}), spare=frozenset(spare)), zones, now)
        targets = view.targets(zones, now, is_excluded=copied.__contains__)
        spare.update(targets)
        copied += targets

    assert (len(copied), bool(spare)) == (most_copies, collecting < most_copies)


@pytest.mark.parametrize("zone_count", [0, 1, 3])
def test_a_sample_of_many_holders_settles_and_their_loss_is_repaired(zone_count):
    rng, zones = random.Random(1), {f"n{n}": f"z{n % zone_count}" if zone_count else "" for n in range(200)}
    holders = list(zones)[1:150]
    view = Placement(node="n0", key="image", wanted=2, delay=DELAY, created_at=0.0)
    for now in range(0, 100, 5):
        view.observe(Copies(own=frozenset(["n0", *rng.sample(holders, 64)])), zones, now)
    assert view.is_settled(100)

    survivors = {name: zone for name, zone in zones.items() if name not in holders}
    targets = []
    for now in (100, 100 + DELAY):
        view.observe(Copies(own=frozenset(["n0"])), survivors, now)
        targets.append(len(view.targets(survivors, now)))
    assert targets == [0, 1]
