"""What the swarm promises, in simulated time."""

import pytest

from engines.swarm.containerd import Image
from engines.swarm.drawn_clusters import draw, simulate
from engines.swarm.faults import cancel, cut_off, kill_mirror, throttle
from engines.swarm.herds import IMAGE, LAYER, MB, cluster, cold, in_opposite_orders, seconds_of_others, warm
from engines.swarm.links import MBIT
from spegel_gossip.swarm.estimate import PATIENCE
from spegel_gossip.swarm.pieces import MEMORY_BUDGET
from spegel_gossip.swarm.pull import CHEAP_BYTES, LAST_RESORT_PATIENCE
from spegel_gossip.swarm.state import Ending, Fallback, Upstream


@pytest.mark.parametrize("registry", [5, 200, 400, 1_000])
@pytest.mark.parametrize("layers", [[20 * MB], [MB] * 12, [30_000] * 5], ids=["one", "many", "small"])
def test_alike_nodes_get_one_copy(registry, layers):
    image = Image.of("app", layers)
    swarm = cold(cluster(registry=registry).measure_registry(), image)
    swarm.run()
    assert (swarm.copies(image), swarm.from_registry[image.manifest]) == (1, image.manifest.size)


def test_alike_nodes_get_one_copy_although_a_piece_takes_seconds():
    swarm = cold(cluster(8, rate=5).measure_registry(), image := Image.of("app", [17 * MB] * 3))
    swarm.run()
    assert swarm.copies(image) == 1


@pytest.mark.parametrize("count", [2, 3, 8])
def test_a_warm_roll_out_among_alike_nodes_costs_nothing(count):
    swarm = warm(cluster(count).measure_registry())
    swarm.run()
    assert swarm.copies(IMAGE) == 0


@pytest.mark.parametrize("start", [cold, warm])
@pytest.mark.parametrize("layers", [[200 * MB], [5 * MB] * 20, [MB] * 30], ids=["one", "twenty", "small"])
def test_finding_out_a_rate_is_cheap_and_happens_once(start, layers):
    swarm = cluster(5, rate=200, registry=50)
    first, second = (Image.of(name, layers) for name in ("first", "second"))
    swarm.pull([swarm[0]], Image.of("earlier", [4 * MB]))
    swarm.run()
    for image in (first, second):
        start(swarm, image).run()
    extra = [round((swarm.copies(image) - (start is cold)) * image.size) for image in (first, second)]
    assert extra[0] <= max(CHEAP_BYTES, first.size / 10)
    assert extra[1] == 0 or max(layers) <= MB, "layers of one write cannot be timed"


def test_a_registry_that_always_answers_late_sends_one_copy():
    swarm = cluster()
    swarm.registry_latency = 4.0
    cold(swarm.measure_registry()).run()
    assert (swarm.copies(IMAGE), swarm.from_registry[IMAGE.manifest]) == (1, IMAGE.manifest.size)


@pytest.mark.parametrize("layers", [[60 * MB], [15 * MB] * 4, [3 * MB] * 20], ids=["one", "four", "twenty"])
@pytest.mark.parametrize("fault", [{"registry": 40}, {"latency": 4.0}], ids=["slow", "late"])
def test_a_registry_that_is_worse_than_its_history_causes_no_stampede(layers, fault):
    swarm = cluster(10, registry=400).measure_registry()
    cold(swarm, Image.of("earlier", [40 * MB])).run()
    swarm.registry.up, swarm.registry_latency = fault.get("registry", 400) * MBIT, fault.get("latency", 0.02)
    cold(swarm, image := Image.of("app", layers)).run()
    assert swarm.copies(image) <= 3


def test_every_reader_leaves_if_no_peer_can_help():
    def seconds(*, has_mirrors):
        swarm = cluster(12, registry=10_000, has_mirrors=has_mirrors).measure_registry()
        for node in swarm.nodes.values():
            node.host.up = 4 * MBIT
        return seconds_of_others(warm(swarm))

    assert seconds(has_mirrors=True) <= 2 * seconds(has_mirrors=False) + 3


def test_one_slow_measurement_does_not_excuse_a_stall():
    swarm = cluster(2, first=(2, 400))
    swarm.pull([swarm[0]], Image.of("earlier", [3 * MB]))
    swarm.run()
    cold(swarm, Image.of("app", [100 * MB] * 3), head_start=0.5).run_for(1.0)
    for ingest in swarm[0].containerd.ingests.values():
        ingest.flow.is_open = False
    swarm.pulling.pop(swarm[0])
    swarm.run()
    assert swarm[1].seconds < PATIENCE + 10


def test_a_trial_that_the_registry_cuts_short_is_repeated():
    swarm = warm(cluster(2, first=(400, 1)).measure_registry(), LAYER)
    reader = swarm[1].containerd
    while not any(ingest.flow and not ingest.blob.is_manifest for ingest in reader.ingests.values()):
        swarm.run_for(0.001)
    (ingest,) = reader.ingests.values()
    ingest.flow.is_open = False
    reader.ended_early(ingest, is_empty=True)
    swarm.run(limit=20)
    assert swarm.failures == 0


def test_a_slow_node_tries_the_registry_once():
    swarm = cluster(3, first=(20, 400))
    slow, *others = swarm.nodes.values()
    images = [Image.of(name, [10 * MB] * 4) for name in ("first", "second")]
    for image in images:
        swarm.pull(others, image)
        swarm.run()
        swarm.pull([slow], image)
        swarm.run()
    assert [swarm.copies(image) > 1 for image in images] == [True, False]


def test_a_lone_reader_streams_its_layers_from_different_holders():
    swarm = cluster(4)
    reader, *holders = swarm.nodes.values()
    for holder in holders:
        swarm.hold(holder, image := Image.of("app", [25 * MB] * 3))
    swarm.pull([reader], image)
    swarm.run()
    assert ([holder.host.sent // MB for holder in holders], swarm.between_peers) == ([25] * 3, 0)


def test_a_slow_stream_gives_way_to_pieces_from_the_other_holders():
    swarm = cluster(4).measure_registry()
    reader, *holders = swarm.nodes.values()
    for holder in holders:
        swarm.hold(holder, image := Image.of("app", [25 * MB] * 3))
    holders[0].host.up = MBIT
    swarm.pull([reader], image)
    swarm.run()
    assert (swarm.copies(image), reader.seconds < 4) == (0, True)


def test_a_cluster_that_has_just_formed_gets_one_copy():
    swarm = cold(cluster().measure_registry())
    swarm.is_young = True
    swarm.run()
    assert swarm.copies(IMAGE) == 1


@pytest.mark.parametrize("scale", [0.25, 1, 4])
@pytest.mark.parametrize("first", [(40, 40), (400, 20), (40, 400), (100, 100)])
def test_a_slow_node_with_the_leases_costs_a_second_copy_and_little_time(first, scale):
    image = Image.of("app", [int(10 * MB * scale)] * 4)
    rates = {"rate": 160 * scale, "registry": 400 * scale, "first": [0.4 * scale * rate for rate in first]}
    ours, theirs = (
        cold(cluster(**rates, has_mirrors=has).measure_registry(), image, head_start=0.25)
        for has in (True, False)
    )

    assert seconds_of_others(ours) <= 2 * seconds_of_others(theirs) + 3
    assert ours.copies(image) <= 2


@pytest.mark.parametrize("layers", [[20 * MB] * 3, [MB, 60 * MB]], ids=["three", "dominant"])
@pytest.mark.parametrize("first", [(40, 40), (400, 20)])
def test_a_first_herd_leaves_a_slow_link_and_so_does_the_next(first, layers):
    ours, theirs = (cluster(4, first=first, registry=10_000, has_mirrors=has) for has in (True, False))
    for name in ("first", "next"):
        image = Image.of(name, layers)
        seconds, alone = (seconds_of_others(cold(one, image, head_start=0.25)) for one in (ours, theirs))

        assert seconds <= 2 * alone + 3
        assert ours.copies(image) <= 2
        for node in (*ours.nodes.values(), *theirs.nodes.values()):
            node.started_at = None


@pytest.mark.parametrize(("count", "registry"), [(4, 200), (8, 130), (12, 80)])
def test_a_first_herd_does_not_take_a_slow_registry_for_a_slow_link(count, registry):
    swarm = cold(cluster(count, registry=registry), LAYER)
    swarm.run()
    assert swarm.copies(LAYER) == 1


def test_nodes_that_are_equally_slow_share_one_copy():
    swarm = cluster(5, rate=40, first=(400, 400)).measure_registry()
    swarm.pull(list(swarm.nodes.values())[1:], image := Image.of("app", [10 * MB] * 2))
    swarm.run()
    assert swarm.copies(image) == 1


@pytest.mark.parametrize("reason", ["the setting", "blobs fail"])
def test_a_slow_holder_is_kept(reason):
    swarm = warm(cluster(3, first=(400, 40)).measure_registry(), image := Image.of("app", [20 * MB]))
    swarm.fallback = Fallback.WHEN_STALLED if reason == "the setting" else Fallback.WHEN_LATE
    swarm.serves_blobs = reason != "blobs fail"
    swarm.run()
    assert (swarm.copies(image), swarm.failures) == (0, 0)


def test_a_lease_holder_whose_copy_cannot_be_read_is_not_waited_for():
    swarm = cold(cluster(), head_start=0.25)
    swarm[0].can_serve = False
    swarm.run()
    assert swarm.copies(IMAGE) <= 2


def test_nodes_whose_copies_cannot_be_read_wait_for_a_complete_one():
    swarm = cold(cluster(registry=10_000, rate=10_000))
    for node in swarm.nodes.values():
        node.can_serve = False
    swarm.run()
    assert swarm.copies(IMAGE) == 1


def test_a_stalled_gateway_is_not_left_for_a_registry_whose_blobs_fail():
    swarm = cluster(4, zones=("near", "far"), rate=100)
    swarm.serves_blobs = False
    for holder in (swarm[0], swarm[2]):
        swarm.hold(holder, LAYER)
    swarm.pull([swarm[1]], LAYER)
    swarm.pull([swarm[3]], LAYER, after=0.2)
    swarm.run_for(1.0)
    for holder in (swarm[0], swarm[2]):
        holder.host.up_free_at = swarm.clock.now + 2.7  # a pause just short of a link's failure

    swarm.run()

    assert swarm.failures == 0


def test_a_write_of_the_last_bytes_from_peers_does_not_start_a_lease():
    """A starved mirror hears of containerd's write before it has counted its own send."""
    engine, layer = cluster(1)[0].mirror.engine, LAYER.layers[0]
    fetch = engine.begin(layer.digest, 0, size=layer.size, offset=0, upstream=Upstream())
    assert fetch.ending is Ending.REGISTRY

    engine.ingest_changed(layer.digest, 2 * MB, 1)
    engine.delivered(fetch, 3 * MB)
    engine.end(fetch, 2)

    retry = engine.begin(layer.digest, 3, size=layer.size, offset=3 * MB, upstream=Upstream())
    (lease,) = engine.leases()
    assert (lease.fetch, lease.stopwatch, engine.verdicts["lease"]) == (retry, None, 1)


def in_an_outage(count):
    swarm = cluster(count, rate=100)
    swarm.serves_blobs, swarm.fallback = False, Fallback.LAST_RESORT
    warm(swarm, LAYER).run_for(1.0)
    return swarm


@pytest.mark.parametrize("count", [2, 4])
def test_an_outage_outlasts_a_pause_of_the_only_holder(count):
    swarm = in_an_outage(count)
    swarm[0].host.up_free_at = swarm.clock.now + 7
    swarm.run()
    assert swarm.failures == 0


@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        pytest.param(lambda node: node.mirror.kill(), LAST_RESORT_PATIENCE + 10, id="never returns"),
        pytest.param(lambda node: node.mirror.lose_blobs(), 5, id="lost the blob"),
    ],
)
@pytest.mark.parametrize("count", [2, 4])
def test_a_pull_in_an_outage_fails_in_time_without_its_holder(count, fault, seconds):
    swarm = in_an_outage(count)
    fault(swarm[0])
    swarm.run_for(seconds)
    assert all(swarm[number].containerd.failures for number in range(1, count))


def test_a_stuck_blob_does_not_wait_for_the_end_of_other_downloads():
    swarm = cold(cluster(2, rate=100), LAYER, head_start=0.1)
    swarm.pull(swarm.nodes.values(), Image.of("endless", [10_000 * MB]))
    swarm.fallback = Fallback.WHEN_STALLED
    swarm.run_for(2.0)
    swarm[0].containerd.ingests[LAYER.layers[0].digest].flow.is_open = False
    swarm.run_for(PATIENCE + 30)
    assert LAYER.layers[0] in swarm[1].containerd.stored


def test_a_blob_waits_for_a_queued_lease_while_other_blobs_arrive():
    swarm = cold(
        cluster(2, registry=20).measure_registry(), image := Image.of("app", [60 * MB] * 4), head_start=0.1
    )
    swarm[1].containerd.free_slots += 1
    swarm.run()
    assert swarm.copies(image) == 1


def test_a_pull_that_is_far_ahead_does_not_wait_for_a_new_lease():
    swarm = cluster(2, registry=100)
    swarm[1].kept[LAYER.layers[0]] = 90 << 20
    cold(swarm, LAYER, head_start=0.25).run()
    assert swarm[1].seconds < swarm[0].seconds / 2


@pytest.mark.parametrize("victim", ["origin", "owner", "both", "relay"])
@pytest.mark.parametrize("fault", [kill_mirror, cut_off, cancel, throttle])
@pytest.mark.parametrize("start", [cold, warm])
def test_a_herd_outlives_a_fault(start, fault, victim):
    swarm = cluster(5, registry=100, rate=100).measure_registry()
    started_at = swarm.clock.now
    image = Image.of("app", [30 * MB])
    owner = swarm.first_owner(image.layers[0])
    origin, relay, *_ = (node for node in swarm.nodes.values() if node is not owner)
    origin = owner if victim == "both" else origin
    swarm.hold(origin, image) if start is warm else swarm.pull([origin], image)
    swarm.pull([node for node in swarm.nodes.values() if node is not origin], image, after=0.1)
    swarm.run_for(1.0)

    fault(swarm, {"owner": owner, "relay": relay}.get(victim, origin))

    assert swarm.run() - started_at <= 9
    assert swarm.failures == 0
    assert swarm.copies(image) <= 2


def test_a_reader_leaves_an_owner_that_only_it_cannot_reach():
    swarm = cluster(4).measure_registry()
    owner = swarm.first_owner(LAYER.layers[0])
    holder, reader, _ = (node for node in swarm.nodes.values() if node is not owner)
    swarm.hold(holder, LAYER)
    owner.host.is_cut = True

    swarm.pull([reader], LAYER)
    swarm.run()

    assert swarm.copies(LAYER) == 0


def test_a_reader_soon_leaves_an_owner_that_has_died_as_its_source():
    swarm = cluster(2, rate=100)
    holder = swarm.first_owner(LAYER.layers[0])
    (reader,) = (node for node in swarm.nodes.values() if node is not holder)
    swarm.hold(holder, LAYER)
    swarm.pull([reader], LAYER)
    swarm.run_for(3.0)

    kill_mirror(swarm, holder)
    swarm.run()

    assert reader.seconds < 9.2, "the download itself takes 8 s"


@pytest.mark.parametrize("seed", range(3))
def test_lost_datagrams_fail_no_pull(seed):
    swarm = cold(cluster(seed=seed).measure_registry())
    swarm.loss = 0.2
    swarm.run(limit=20)
    assert swarm.failures == 0
    assert swarm.copies(IMAGE) <= 2


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("layers", [[], [2 * MB] * 2], ids=["manifests", "layers"])
@pytest.mark.parametrize("slots", [3, 8])
def test_images_in_opposite_orders_do_not_deadlock(count, layers, slots):
    images = [Image.of(f"app {number}", layers) for number in range(20)]
    ours, theirs = (cluster(count, has_mirrors=has, slots=slots) for has in (True, False))

    assert in_opposite_orders(ours, images).run() <= 1.25 * in_opposite_orders(theirs, images).run() + 2
    assert ours.failures == 0


def test_many_downloads_share_one_memory_budget(monkeypatch):
    monkeypatch.setattr("spegel_gossip.swarm.owner.Owner._own_copy", lambda *_: [])
    swarm = cluster(3, first=(400, 400), rate=4_000, registry=400)
    swarm.fallback = Fallback.LAST_RESORT
    swarm[2].containerd.slots = swarm[2].containerd.free_slots = 128
    image = Image.of("app", [17 * MB] * 16)
    swarm.hold(swarm[0], image)
    swarm.hold(swarm[1], image)
    swarm[0].host.up /= 100  # its pieces hold up the order, so the windows fill
    swarm.pull([swarm[2]], image)
    peak = 0
    while swarm.pulling:
        swarm.run_for(0.005)
        windows = [fetch.window for fetch in swarm[2].mirror.engine.fetches.values() if fetch.window]
        peak = max(peak, sum(len(window.pieces) * window.layout.piece_size for window in windows))
    assert MEMORY_BUDGET / 4 < peak <= MEMORY_BUDGET


@pytest.mark.parametrize("seed", range(20))
def test_a_drawn_cluster_keeps_the_bound_and_costs_one_copy_if_its_nodes_are_alike(seed):
    drawn = draw(seed)
    (seconds, copies), (baseline, _) = simulate(drawn, is_measured=True), simulate(drawn, has_mirrors=False)
    assert all(ours <= 2 * theirs + 3 for ours, theirs in zip(seconds, baseline, strict=True))
    assert copies <= (3 if not drawn.is_uniform else 1 if drawn.holder is None else 0)
