"""Examples of the disk's rule, on a disk of 1,000 bytes. tests/property/test_disk_laws.py has its laws."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from spegel_gossip.config import default_of
from spegel_gossip.config.values import parse_free_space
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.disk.pulls import remaining_layers
from spegel_gossip.stores.containerd.disk.rule import (
    DiskState,
    KeptLayer,
    Limit,
    Rank,
    StoredCopy,
    choose_deletions,
    copy_bytes,
    headroom,
    refusing_limit,
)
from spegel_gossip.stores.containerd.disk.space import DiskSpace, SpaceLimits

DEFAULTS = SpaceLimits(floor=default_of("min_free_space"))
LAYERS = [KeptLayer(digest=Digest.of(bytes([n])), size=10, pulled_at=n) for n in range(100)]


def node(*, free, limits=DEFAULTS, **fields):
    return DiskState(limits=limits, content=DiskSpace(total=1000, free=free), **fields)


def copy(name, rank, *, size=10, **fields):
    return StoredCopy(key=name, rank=rank, **{"blobs": {Digest.of(name.encode()): size}} | fields)


def warm(name, *, unpacked=10, inodes=0):
    layer = Digest.of(name.encode())
    return copy(name, Rank.WARM_IMAGE, snapshots={layer: unpacked}, inodes={layer: inodes})


def deleted(state, **demand):
    return list(choose_deletions(state, **demand).causes)


def test_a_pull_takes_unused_layers_then_copies_and_layers_in_use_last():
    used, unused = LAYERS[:2]
    copies = [
        copy("arriving", Rank.UNFINISHED_COPY),
        copy("old", Rank.UNUSED_SPARE),
        warm("next"),
        copy("common", Rank.USED_SPARE, dispensability=5),
        copy("rare", Rank.USED_SPARE, dispensability=1),
    ]
    state = node(free=160, layers=[used, unused], copies=copies[::-1], used_layers={used.digest})

    assert deleted(state, pull=500) == [unused, *copies, used]
    assert deleted(state, pull=20) == [unused, copies[0]]


def test_replicated_layers_go_first_and_then_the_oldest():
    state = node(free=139, layers=LAYERS, node="a", holders={LAYERS[50].digest: ["b"]})

    assert deleted(state) == [LAYERS[50], LAYERS[0], LAYERS[1]]


def test_two_nodes_under_pressure_delete_different_layers():
    by_a, by_b = (
        deleted(
            node(free=160, layers=LAYERS, node=own, holders={one.digest: [peer] for one in LAYERS}), pull=300
        )
        for own, peer in ("ab", "ba")
    )

    assert len({*by_a, *by_b}) == 60


def test_a_layer_of_unknown_use_goes_after_every_copy_and_before_those_in_use():
    used, unknown, unused = LAYERS[:3]
    spare = copy("spare", Rank.USED_SPARE)
    state = node(
        free=0, layers=LAYERS[:3], copies=[spare], used_layers={used.digest}, unknown_layers={unknown.digest}
    )

    assert deleted(state) == [unused, spare, unknown, used]


APPS = {name: Digest.of(name.encode()) for name in "abcdefgh"}
"""Manifests, from the oldest to the newest."""


def running(*sizes, lacking):
    """Return a node whose layers are all in use. Each is given as the letters of its apps, and its size."""
    layers = [
        replace(layer, size=size, pulled_at=ord(max(apps)), manifests=frozenset(map(APPS.get, apps)))
        for layer, (apps, size) in zip(LAYERS, sizes, strict=False)
    ]
    return node(free=160 - lacking, layers=layers, used_layers={one.digest for one in layers})


def lost_apps(state):
    return {name for name in APPS for layer in deleted(state) if APPS[name] in layer.manifests}


@pytest.mark.parametrize("are_used", [True, False])
def test_a_base_that_peers_hold_outlasts_the_apps_on_it(are_used):
    state = running(("abc", 20), ("a", 5), ("b", 5), ("c", 5), lacking=3)
    state = replace(state, holders={LAYERS[0].digest: ["peer"]})
    if not are_used:
        state = replace(state, used_layers=())

    assert lost_apps(state) == {"a"}


@pytest.mark.parametrize(
    ("sizes", "lost"),
    [
        pytest.param([("a", 2), ("b", 2), ("a", 2), ("b", 2)], "a", id="several layers"),
        pytest.param([("abc", 20), ("a", 1), ("b", 1), ("c", 5)], "c", id="one app suffices"),
        pytest.param([("ab", 20), ("a", 1), ("b", 1), ("c", 5)], "c", id="an app without the base"),
        pytest.param([("ac", 9), ("bd", 20), *((app, 1) for app in "abcd")], "bd", id="two bases"),
    ],
)
def test_few_running_apps_lose_layers(sizes, lost):
    assert lost_apps(running(*sizes, lacking=4)) == set(lost)


def test_an_app_that_lacks_a_layer_loses_the_rest_before_another_loses_any():
    state = running(("ab", 20), ("a", 5), ("b", 5), lacking=3)

    assert lost_apps(replace(state, incomplete_images={APPS["b"]})) == {"b"}


def test_two_nodes_with_the_same_apps_give_up_different_ones():
    state = running(*((app, 1) for app in APPS for _ in range(6)), lacking=6)

    by_x, by_y = (
        lost_apps(replace(state, node=own, holders={one.digest: [peer] for one in state.layers}))
        for own, peer in ("xy", "yx")
    )

    assert len(by_x) == len(by_y) == 1
    assert by_x != by_y


def test_a_layer_that_a_spare_also_holds_frees_nothing_by_itself():
    spare = copy("spare", Rank.USED_SPARE, blobs={LAYERS[0].digest: 10})

    assert deleted(node(free=155, layers=LAYERS[:1], copies=[spare])) == [LAYERS[0], spare]


def test_a_new_spare_displaces_only_what_is_worth_less():
    recent, old = (copy(name, Rank.UNUSED_SPARE, dispensability=age) for name, age in [("a", 60), ("b", 600)])
    state = node(free=160, copies=[recent, old, copy("running", Rank.USED_SPARE)])

    assert deleted(state, added=[copy("new", Rank.USED_SPARE)]) == [old]
    assert choose_deletions(state, added=[copy("large", Rank.USED_SPARE, size=21)]).exceeded
    assert choose_deletions(state, added=[copy("unused", Rank.UNUSED_SPARE)]).exceeded


def test_a_new_copy_never_makes_the_floor_yield():
    state = node(free=165, has_unused_images=True)

    assert choose_deletions(state, added=[copy("new", Rank.USED_SPARE)]).exceeded == {Limit.CONTENT_DISK}


def test_a_full_disk_of_snapshots_costs_only_warm_images():
    copies = [copy("packed", Rank.UNUSED_SPARE), warm("next")]
    state = node(free=900, snapshots=DiskSpace(total=1000, free=0, device=1), layers=LAYERS, copies=copies)

    assert deleted(state) == copies[1:]
    assert not choose_deletions(state, added=[copy("other", Rank.USED_SPARE)]).exceeded
    assert choose_deletions(state, added=[warm("other")]).exceeded == {Limit.SNAPSHOT_DISK}


@pytest.mark.parametrize(("free_inodes", "stays"), [(26, True), (25, False)])
def test_a_warm_image_leaves_as_many_inodes_above_the_floor_as_it_takes(free_inodes, stays):
    disk = DiskSpace(total=1000, free=900, inodes=100, free_inodes=free_inodes)

    assert (deleted(node(free=900, snapshots=disk, copies=[warm("next", inodes=10)])) == []) == stays


def test_each_budget_costs_only_its_own_kind():
    spare = copy("spare", Rank.USED_SPARE)
    state = node(free=900, layers=LAYERS[:2], copies=[spare])

    layers_over, copies_over = replace(DEFAULTS, layer_budget=19), replace(DEFAULTS, copy_budget=9)
    assert choose_deletions(replace(state, limits=layers_over)).causes == {LAYERS[0]: Limit.LAYER_BUDGET}
    assert choose_deletions(replace(state, limits=copies_over)).causes == {spare: Limit.COPY_BUDGET}


@pytest.mark.parametrize(
    ("free", "size", "limit"),
    [
        (170, 30, None),
        (170, 31, Limit.CONTENT_DISK),
        (159, 1, Limit.CONTENT_DISK),
        (900, 51, Limit.LAYER_BUDGET),
    ],
)
def test_new_layers_are_kept_if_they_fit_in_place_of_earlier_ones(free, size, limit):
    state = node(free=free, layers=LAYERS[:2], limits=replace(DEFAULTS, layer_budget=50))

    assert refusing_limit(state, size) is limit


@pytest.mark.parametrize(
    ("setting", "images", "floor"),
    [
        (None, {}, 160),
        (None, {"has_unused_images": True}, 155),
        (None, {"has_unused_images": True, "has_unpinned_import": True}, 165),
        ("16%", {"has_unused_images": True}, 160),
        ("11 %", {"has_unpinned_import": True}, 165),
        ("37.5%", {"has_unpinned_import": True}, 375),
        ("300B", {}, 300),
        ("0", {}, 0),
    ],
)
def test_the_floor_depends_on_the_setting_and_on_what_the_kubelet_could_remove(setting, images, floor):
    limits = DEFAULTS if setting is None else SpaceLimits(floor=parse_free_space(setting))
    state = node(free=floor, limits=limits, **images)

    assert headroom(state, state.content) == 0


def test_a_pull_needs_the_layers_from_the_first_requested_one_of_the_newest_image():
    base, shared, new, old = LAYERS[:4]
    manifests = [SimpleNamespace(layers=[base, shared, new]), SimpleNamespace(layers=[shared, old])]

    assert remaining_layers(manifests, {shared.digest}) == [shared, new]
    assert remaining_layers(manifests, {new.digest, old.digest}) == [new, old]


@pytest.mark.parametrize("text", ["25", "0.25", "101%", "-1%", "nan%", ""])
def test_an_ambiguous_or_impossible_floor_is_refused(text):
    with pytest.raises(ConfigError, match="25%"):
        parse_free_space(text)


def test_snapshots_on_the_content_disk_compete_with_the_layers():
    state = node(free=140, snapshots=DiskSpace(total=1000, free=140), copies=[warm("a"), warm("b")])

    assert deleted(state) == state.copies[:1]
    assert not choose_deletions(state).exceeded
    assert deleted(replace(state, content=None)) == []


def test_a_blob_that_is_kept_anyway_takes_nothing_from_the_budget_of_the_copies():
    spare = copy("spare", Rank.USED_SPARE, blobs={one.digest: one.size for one in LAYERS[:3]})

    assert copy_bytes(node(free=900, layers=LAYERS[:1], copies=[spare])) == 20


def test_unused_apps_lose_their_layers_by_age_whatever_their_size():
    state = running(("a", 2), ("b", 2), ("c", 5), lacking=4)

    assert lost_apps(replace(state, used_layers=())) == {"a", "b"}


def test_of_three_nodes_under_pressure_one_keeps_each_layer():
    def lost(own):
        holders = {one.digest: set("abc") - {own} for one in LAYERS}
        return set(deleted(node(free=160, layers=LAYERS, node=own, holders=holders), pull=500))

    assert not lost("a") & lost("b") & lost("c")
