"""Examples of the disk's rule. tests/property/test_disk_laws.py has its laws."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fakes.disk_node import (
    DISK_BYTES,
    FLOOR,
    FLOOR_WITH_IMPORT,
    FLOOR_WITH_UNUSED_IMAGE,
    INODE_FLOOR,
    INODES,
    LAYER_BYTES,
    ONE_LAYER_SHORT,
    PLENTY,
)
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
LAYERS = [KeptLayer(digest=Digest.of(bytes([n])), size=LAYER_BYTES, pulled_at=n) for n in range(100)]


def node(*, free, limits=DEFAULTS, **fields):
    return DiskState(limits=limits, content=DiskSpace(total=DISK_BYTES, free=free), **fields)


def copy(name, rank, *, size=LAYER_BYTES, **fields):
    return StoredCopy(key=name, rank=rank, **{"blobs": {Digest.of(name.encode()): size}} | fields)


def warm(name, *, unpacked=LAYER_BYTES, inodes=0):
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
    state = node(free=FLOOR, layers=[used, unused], copies=copies[::-1], used_layers={used.digest})

    assert deleted(state, pull=DISK_BYTES) == [unused, *copies, used]
    assert deleted(state, pull=2 * LAYER_BYTES) == [unused, copies[0]]


def test_replicated_layers_go_first_and_then_the_oldest():
    replicated = LAYERS[len(LAYERS) // 2]
    state = node(
        free=FLOOR - 2 * LAYER_BYTES - 1, layers=LAYERS, node="here", holders={replicated.digest: ["peer"]}
    )

    assert deleted(state) == [replicated, LAYERS[0], LAYERS[1]]


def test_two_nodes_under_pressure_delete_different_layers():
    layers_each = 30
    by_a, by_b = (
        deleted(
            node(free=FLOOR, layers=LAYERS, node=own, holders={one.digest: [peer] for one in LAYERS}),
            pull=layers_each * LAYER_BYTES,
        )
        for own, peer in ("ab", "ba")
    )

    assert len({*by_a, *by_b}) == 2 * layers_each


def test_a_layer_of_unknown_use_goes_after_every_copy_and_before_those_in_use():
    used, unknown, unused = LAYERS[:3]
    spare = copy("spare", Rank.USED_SPARE)
    state = node(
        free=0, layers=LAYERS[:3], copies=[spare], used_layers={used.digest}, unknown_layers={unknown.digest}
    )

    assert deleted(state) == [unused, spare, unknown, used]


APPS = {name: Digest.of(name.encode()) for name in ("api", "blog", "chat", "db", "etl", "feed", "git", "hub")}
"""Manifests, from the oldest to the newest."""


def layer_of(*apps, size):
    return apps, size


def running(*sizes, lacking):
    """Return a node whose layers are all in use. `lacking` is the number of bytes that it must free."""
    layers = [
        replace(
            layer,
            size=size,
            pulled_at=max(map(list(APPS).index, apps)),
            manifests=frozenset(map(APPS.get, apps)),
        )
        for layer, (apps, size) in zip(LAYERS, sizes, strict=False)
    ]
    return node(free=FLOOR - lacking, layers=layers, used_layers={one.digest for one in layers})


def lost_apps(state):
    return {name for name in APPS for layer in deleted(state) if APPS[name] in layer.manifests}


@pytest.mark.parametrize("are_used", [True, False])
def test_a_base_that_peers_hold_outlasts_the_apps_on_it(are_used):
    state = running(
        layer_of("api", "blog", "chat", size=20),
        layer_of("api", size=5),
        layer_of("blog", size=5),
        layer_of("chat", size=5),
        lacking=3,
    )
    state = replace(state, holders={LAYERS[0].digest: ["peer"]})
    if not are_used:
        state = replace(state, used_layers=())

    assert lost_apps(state) == {"api"}


@pytest.mark.parametrize(
    ("sizes", "lost"),
    [
        pytest.param(
            [
                layer_of("api", size=2),
                layer_of("blog", size=2),
                layer_of("api", size=2),
                layer_of("blog", size=2),
            ],
            {"api"},
            id="several layers",
        ),
        pytest.param(
            [
                layer_of("api", "blog", "chat", size=20),
                layer_of("api", size=1),
                layer_of("blog", size=1),
                layer_of("chat", size=5),
            ],
            {"chat"},
            id="one app suffices",
        ),
        pytest.param(
            [
                layer_of("api", "blog", size=20),
                layer_of("api", size=1),
                layer_of("blog", size=1),
                layer_of("chat", size=5),
            ],
            {"chat"},
            id="an app without the base",
        ),
        pytest.param(
            [
                layer_of("api", "chat", size=9),
                layer_of("blog", "db", size=20),
                *(layer_of(app, size=1) for app in ("api", "blog", "chat", "db")),
            ],
            {"blog", "db"},
            id="two bases",
        ),
    ],
)
def test_few_running_apps_lose_layers(sizes, lost):
    assert lost_apps(running(*sizes, lacking=4)) == lost


def test_an_app_that_lacks_a_layer_loses_the_rest_before_another_loses_any():
    state = running(
        layer_of("api", "blog", size=20), layer_of("api", size=5), layer_of("blog", size=5), lacking=3
    )

    assert lost_apps(replace(state, incomplete_images={APPS["blog"]})) == {"blog"}


def test_two_nodes_with_the_same_apps_give_up_different_ones():
    state = running(*(layer_of(app, size=1) for app in APPS for _ in range(6)), lacking=6)

    by_x, by_y = (
        lost_apps(replace(state, node=own, holders={one.digest: [peer] for one in state.layers}))
        for own, peer in ("xy", "yx")
    )

    assert len(by_x) == len(by_y) == 1
    assert by_x != by_y


def test_a_layer_that_a_spare_also_holds_frees_nothing_by_itself():
    spare = copy("spare", Rank.USED_SPARE, blobs={LAYERS[0].digest: LAYER_BYTES})

    assert deleted(node(free=ONE_LAYER_SHORT, layers=LAYERS[:1], copies=[spare])) == [LAYERS[0], spare]


def test_a_new_spare_displaces_only_what_is_worth_less():
    recent, old = (
        copy(name, Rank.UNUSED_SPARE, dispensability=age) for name, age in [("recent", 60), ("old", 600)]
    )
    state = node(free=FLOOR, copies=[recent, old, copy("running", Rank.USED_SPARE)])

    assert deleted(state, added=[copy("new", Rank.USED_SPARE)]) == [old]
    assert choose_deletions(state, added=[copy("large", Rank.USED_SPARE, size=2 * LAYER_BYTES + 1)]).exceeded
    assert choose_deletions(state, added=[copy("unused", Rank.UNUSED_SPARE)]).exceeded


def test_a_new_copy_never_makes_the_floor_yield():
    state = node(free=FLOOR + LAYER_BYTES // 2, has_unused_images=True)

    assert choose_deletions(state, added=[copy("new", Rank.USED_SPARE)]).exceeded == {Limit.CONTENT_DISK}


def test_a_full_disk_of_snapshots_costs_only_warm_images():
    copies = [copy("packed", Rank.UNUSED_SPARE), warm("next")]
    state = node(
        free=PLENTY, snapshots=DiskSpace(total=DISK_BYTES, free=0, device=1), layers=LAYERS, copies=copies
    )

    assert deleted(state) == copies[1:]
    assert not choose_deletions(state, added=[copy("other", Rank.USED_SPARE)]).exceeded
    assert choose_deletions(state, added=[warm("other")]).exceeded == {Limit.SNAPSHOT_DISK}


@pytest.mark.parametrize(("lacking", "stays"), [(0, True), (1, False)])
def test_a_warm_image_leaves_as_many_inodes_above_the_floor_as_it_takes(lacking, stays):
    taken = 10
    disk = DiskSpace(total=DISK_BYTES, free=PLENTY, inodes=INODES, free_inodes=INODE_FLOOR + taken - lacking)

    assert (deleted(node(free=PLENTY, snapshots=disk, copies=[warm("next", inodes=taken)])) == []) == stays


def test_each_budget_costs_only_its_own_kind():
    spare = copy("spare", Rank.USED_SPARE)
    state = node(free=PLENTY, layers=LAYERS[:2], copies=[spare])

    layers_over = replace(DEFAULTS, layer_budget=2 * LAYER_BYTES - 1)
    copies_over = replace(DEFAULTS, copy_budget=LAYER_BYTES - 1)
    assert choose_deletions(replace(state, limits=layers_over)).causes == {LAYERS[0]: Limit.LAYER_BUDGET}
    assert choose_deletions(replace(state, limits=copies_over)).causes == {spare: Limit.COPY_BUDGET}


EARLIER_LAYERS = LAYERS[:2]
EARLIER_BYTES = len(EARLIER_LAYERS) * LAYER_BYTES
BUDGET = 5 * LAYER_BYTES


@pytest.mark.parametrize(
    ("free", "size", "limit"),
    [
        (FLOOR + LAYER_BYTES, EARLIER_BYTES + LAYER_BYTES, None),
        (FLOOR + LAYER_BYTES, EARLIER_BYTES + LAYER_BYTES + 1, Limit.CONTENT_DISK),
        (FLOOR - 1, 1, Limit.CONTENT_DISK),
        (PLENTY, BUDGET + 1, Limit.LAYER_BUDGET),
    ],
)
def test_new_layers_are_kept_if_they_fit_in_place_of_earlier_ones(free, size, limit):
    state = node(free=free, layers=EARLIER_LAYERS, limits=replace(DEFAULTS, layer_budget=BUDGET))

    assert refusing_limit(state, size) is limit


@pytest.mark.parametrize(
    ("setting", "images", "floor"),
    [
        (None, {}, FLOOR),
        (None, {"has_unused_images": True}, FLOOR_WITH_UNUSED_IMAGE),
        (None, {"has_unused_images": True, "has_unpinned_import": True}, FLOOR_WITH_IMPORT),
        ("16%", {"has_unused_images": True}, FLOOR),
        ("11 %", {"has_unpinned_import": True}, FLOOR_WITH_IMPORT),
        ("37.5%", {"has_unpinned_import": True}, 0.375 * DISK_BYTES),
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
    one_image_short = FLOOR - 2 * LAYER_BYTES  # a blob and its snapshot
    state = node(
        free=one_image_short,
        snapshots=DiskSpace(total=DISK_BYTES, free=one_image_short),
        copies=[warm("first"), warm("second")],
    )

    assert deleted(state) == state.copies[:1]
    assert not choose_deletions(state).exceeded
    assert deleted(replace(state, content=None)) == []


def test_a_blob_that_is_kept_anyway_takes_nothing_from_the_budget_of_the_copies():
    spare = copy("spare", Rank.USED_SPARE, blobs={one.digest: one.size for one in LAYERS[:3]})

    assert copy_bytes(node(free=PLENTY, layers=LAYERS[:1], copies=[spare])) == 2 * LAYER_BYTES


def test_unused_apps_lose_their_layers_by_age_whatever_their_size():
    state = running(layer_of("api", size=2), layer_of("blog", size=2), layer_of("chat", size=5), lacking=4)

    assert lost_apps(replace(state, used_layers=())) == {"api", "blog"}


def test_of_three_nodes_under_pressure_one_keeps_each_layer():
    def lost(own):
        holders = {one.digest: set("abc") - {own} for one in LAYERS}
        return set(
            deleted(
                node(free=FLOOR, layers=LAYERS, node=own, holders=holders),
                pull=len(LAYERS) // 2 * LAYER_BYTES,
            )
        )

    assert not lost("a") & lost("b") & lost("c")


def test_bases_leave_before_all_else_and_displace_only_each_other():
    base, spare = copy("base", Rank.STORED_BASE), copy("spare", Rank.UNUSED_SPARE)
    full = node(free=FLOOR, layers=LAYERS, copies=[spare, base])

    assert list(choose_deletions(full, pull=LAYER_BYTES).causes) == [base]
    assert not choose_deletions(full, added=[copy("new", Rank.NEW_BASE)]).exceeded
    assert choose_deletions(full, added=[copy("large", Rank.NEW_BASE, size=2 * LAYER_BYTES)]).exceeded
