"""The three laws of the disk, judged by a default kubelet beside a node that stores nothing for others."""

from dataclasses import dataclass, replace

from hypothesis import given
from hypothesis import strategies as st

from spegel_gossip.config import default_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.disk.rule import DiskState, KeptLayer, Rank, StoredCopy, choose_deletions
from spegel_gossip.stores.containerd.disk.space import DiskSpace, FreeSpaceFloor, SpaceLimits

TOTAL = 1000
DIGESTS = [Digest.of(bytes([n])) for n in range(12)]
MANIFESTS = [Digest.of(name.encode()) for name in "abc"]
COPY_RANKS = [rank for rank in Rank if rank not in (Rank.UNUSED_LAYER, Rank.UNKNOWN_LAYER, Rank.USED_LAYER)]


@dataclass
class Case:
    state: DiskState
    pull: int
    twin_free: int
    """What is free after the pull on a node with no mirror."""

    def __post_init__(self):
        self.deleted = list(choose_deletions(self.state, pull=self.pull).causes)
        self.free = self.free_without(self.deleted)

    def free_without(self, deleted):
        layers, copies = self.state.layers, self.state.copies
        return self.twin_free - size_of([one for one in (*layers, *copies) if one not in deleted])

    def is_used(self, holding):
        return isinstance(holding, KeptLayer) and holding.digest in self.state.used_layers


def size_of(holdings):
    blobs, snapshots = {}, {}
    for one in holdings:
        blobs |= {one.digest: one.size} if isinstance(one, KeptLayer) else one.blobs
        snapshots |= getattr(one, "snapshots", {})
    return sum(blobs.values()) + sum(snapshots.values())


@st.composite
def cases(draw, floors=st.just(default_of("min_free_space")), has_import=st.booleans()):  # noqa: B008
    sizes = {digest: draw(st.integers(1, 12)) for digest in DIGESTS}
    some = st.sets(st.sampled_from(DIGESTS)).map(lambda chosen: sorted(chosen, key=str))
    images = st.frozensets(st.sampled_from(MANIFESTS))
    layers = [
        KeptLayer(digest=one, size=sizes[one], pulled_at=draw(st.integers(0, 3)), manifests=draw(images))
        for one in draw(some)
    ]
    copies = [
        StoredCopy(
            key=str(number),
            rank=rank,
            blobs=(blobs := {one: sizes[one] for one in draw(some)}),
            snapshots=blobs if rank is Rank.WARM_IMAGE else {},
        )
        for number, rank in enumerate(draw(st.lists(st.sampled_from(COPY_RANKS), max_size=3)))
    ]
    free, pull = draw(st.integers(100, 260)), draw(st.integers(0, 60))
    state = DiskState(
        limits=SpaceLimits(floor=draw(floors)),
        content=DiskSpace(total=TOTAL, free=free),
        layers=layers,
        copies=copies,
        used_layers=draw(some),
        unknown_layers=draw(some),
        incomplete_images=draw(images),
        has_unused_images=draw(st.booleans()),
        has_unpinned_import=draw(has_import),
    )
    return Case(state, pull, twin_free=free - pull + size_of([*layers, *copies]))


def kubelet_evicts(free):
    return free < 0.15 * TOTAL


def kubelet_collects(free):
    return 100 - free * 100 // TOTAL >= 85


explicit_floors = st.integers(0, 25).map(lambda percent: FreeSpaceFloor(percent=percent))


@given(cases())
def test_the_kubelet_evicts_only_where_it_would_with_no_mirror(case):
    assert kubelet_evicts(case.free) == kubelet_evicts(case.twin_free)


@given(cases(explicit_floors))
def test_an_explicit_floor_stays_free_unless_nothing_is_left_to_delete(case):
    assert case.free >= min(case.twin_free, case.state.limits.floor.percent * TOTAL / 100)


@given(cases(explicit_floors | st.just(default_of("min_free_space")), has_import=st.just(True)))
def test_the_kubelet_collects_an_imported_image_only_where_it_would_with_no_mirror(case):
    assert kubelet_collects(case.free) == kubelet_collects(case.twin_free)


@given(cases())
def test_a_layer_in_use_goes_only_after_everything_else(case):
    if any(map(case.is_used, case.deleted)):
        others = [one for one in (*case.state.layers, *case.state.copies) if not case.is_used(one)]
        assert [one for one in others if one not in case.deleted and size_of([one])] == []


@given(cases(explicit_floors, has_import=st.just(False)))
def test_nothing_more_goes_once_the_floor_is_free(case):
    if case.deleted:
        assert case.free_without(case.deleted[:-1]) < case.state.limits.floor.percent * TOTAL / 100


@given(cases())
def test_the_deletions_leave_nothing_for_a_second_round(case):
    state, deleted = case.state, case.deleted
    after = replace(
        state,
        content=replace(state.content, free=case.free),
        layers=[one for one in state.layers if one not in deleted],
        copies=[one for one in state.copies if one not in deleted],
    )

    assert not choose_deletions(after).causes
