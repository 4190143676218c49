"""Simulates known failure modes of concurrent pulls, one per test.

Cases that need real bytes are tested elsewhere: corrupt bytes in `shell/stores/test_wrong_blobs` and
`e2e/test_faults_wrong_bytes`, aborted ingests and garbage collection during an upload in the stores'
conformance tests, closing by FIN in `shell/transfer`, and multiple ranges in
`shell/transfer/test_growing_sources`.
"""

import pytest

from fakes.virtual_node import REGISTRY
from sim.herds import GBIT, MIB, assert_all_done, assert_sound, fetching, herd, run_watched

ALL = [f"n{number}" for number in range(8)]


@pytest.mark.parametrize("at", [0.5, 2.0])
def test_a_stalled_lease_moves_to_the_node_with_the_most_bytes(at: float) -> None:
    swarm = herd()
    swarm.pull()
    run_watched(swarm, at)
    [stalled] = fetching(swarm)
    had = swarm.nodes[stalled].fetches[0].offset
    swarm.nodes[stalled].upstream_rate = 0.0
    run_watched(swarm, at + 4.0)
    others = [name for name in fetching(swarm) if name != stalled]
    assert len(others) == 1
    # The new lease holder resumed at the stalled node's offset.
    assert had - 2 * MIB <= swarm.nodes[others[0]].fetches[0].offset
    run_watched(swarm, 60.0)
    assert all(node.finished_at is not None for name, node in swarm.nodes.items() if name != stalled)
    assert swarm.egress < 1.1


def test_an_upstream_that_never_begins_for_the_lease_holder_costs_ten_seconds() -> None:
    swarm = herd()
    for name in ALL[:4]:
        swarm.nodes[name].upstream_rate = 0.0
    swarm.pull(ALL[:1])
    swarm.pull(ALL[4:], spread=0.5)
    run_watched(swarm, 60.0)
    done = [node.finished_at for name, node in swarm.nodes.items() if name in ALL[4:]]
    assert all(at is not None and at < 25.0 for at in done)
    assert swarm.egress < 1.1


def test_a_registry_that_answers_late_is_read_from_once_it_does() -> None:
    swarm = herd(sizes=[500 * MIB])
    swarm.registry_latency = 12.0
    swarm.pull()
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    # Only one more node tries the registry, after ten seconds.
    assert swarm.egress <= 2.0


def test_a_registry_that_pauses_again_and_again_is_asked_by_two_nodes() -> None:
    swarm = herd(sizes=[300 * MIB])
    rate = swarm.registry.rate
    swarm.pull()
    while not swarm.is_over() and swarm.now < 120.0:
        swarm.registry.rate = rate
        run_watched(swarm, swarm.now + 3.0)
        swarm.registry.rate = 0.0
        run_watched(swarm, swarm.now + 4.0)
    assert_all_done(swarm)
    assert swarm.egress <= 2.0


def test_a_lease_holder_that_is_killed_is_replaced_by_progress_and_not_by_membership() -> None:
    swarm = herd()
    swarm.pull()
    run_watched(swarm, 2.0)
    [victim] = fetching(swarm)
    # The owners are not notified of the member's failure.
    swarm.kill(victim)
    run_watched(swarm, 12.0)
    assert_all_done(swarm)
    assert swarm.egress < 1.1


def test_a_lease_holder_that_is_cut_off_is_replaced_and_comes_back_without_harm() -> None:
    swarm = herd()
    swarm.pull()
    run_watched(swarm, 1.0)
    [victim] = fetching(swarm)
    swarm.nodes[victim].side = victim
    run_watched(swarm, 9.0)
    swarm.nodes[victim].side = ""
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    # The isolated node's own fetch continued meanwhile.
    assert swarm.egress < 2.0


@pytest.mark.parametrize("seed", [1, 6])
@pytest.mark.parametrize("n", [5, 8])
def test_an_owner_that_fetches_and_is_cut_off_is_replaced_by_one_node(n: int, seed: int) -> None:
    swarm = herd(n, seed=seed)
    owner = swarm.ring_of(0)[0]
    swarm.pull([owner])
    run_watched(swarm, 0.3)
    others = [name for name in swarm.nodes if name != owner]
    swarm.pull(others)
    run_watched(swarm, 2.0)
    assert fetching(swarm) == [owner]
    # The nodes abandon their sources in turn, and each waits for the first owner to time out.
    swarm.nodes[owner].side = owner
    run_watched(swarm, 60.0)
    assert all(swarm.nodes[name].finished_at is not None for name in others)
    assert len(set(swarm.lease_holders[0]) - {owner}) == 1
    # The isolated node's own fetch continued meanwhile.
    assert swarm.egress < 2.0


@pytest.mark.parametrize("is_owner", [False, True])
def test_the_reader_of_a_killed_node_replaces_it_at_once(is_owner: bool) -> None:
    swarm = herd()
    owner = swarm.ring_of(0)[0]
    first = next(name for name in swarm.nodes if name != owner)
    swarm.pull([first])
    run_watched(swarm, 0.3)
    swarm.pull([name for name in swarm.nodes if name != first])
    run_watched(swarm, 1.0)
    assert fetching(swarm) == [first]
    read_from = {node.fetches[0].source for node in swarm.nodes.values()}
    victim = owner if is_owner else next(name for name in read_from - {owner, first, REGISTRY})
    # In a chain, the other sources are at their reader limit. No node is notified of the failure.
    [reader] = [name for name, node in swarm.nodes.items() if node.fetches[0].source == victim]
    swarm.kill(victim)
    swarm.mirror.copy_ended(swarm.nodes[victim], swarm.nodes[victim].fetches[0])
    had = swarm.nodes[reader].fetches[0].offset
    run_watched(swarm, 2.0)
    assert swarm.nodes[reader].fetches[0].offset > had + 10 * MIB
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.egress <= 1.05


@pytest.mark.parametrize("seconds", [1.0, 2.0, 2.5])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_briefly_isolated_owner_treats_no_node_as_stalled(seed: int, seconds: float) -> None:
    swarm = herd(seed=seed, registry_rate=0.05 * GBIT)
    owner = swarm.ring_of(0)[0]
    pulling = [name for name in swarm.nodes if name != owner]
    swarm.pull(pulling)
    run_watched(swarm, 2.0)
    swarm.nodes[owner].side = owner
    run_watched(swarm, 2.0 + seconds)
    swarm.nodes[owner].side = ""
    run_watched(swarm, 2.0 + seconds + 0.05)
    swarm.pull([owner])
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.owners[owner].counts["lost_stalled"] == 0
    assert len(swarm.lease_holders[0]) == 1


@pytest.mark.parametrize("at", [0.3, 2.0])
def test_the_death_of_the_owner_in_the_middle_costs_no_second_fetch(at: float) -> None:
    swarm = herd(9, seed=3)
    owner = swarm.ring_of(0)[0]
    swarm.pull([name for name in swarm.nodes if name != owner])
    run_watched(swarm, at)
    swarm.kill(owner)
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.egress <= 1.05


def test_both_owners_can_die_and_at_most_three_fetch() -> None:
    swarm = herd(10, seed=4)
    owners = swarm.ring_of(0)[:2]
    swarm.pull([name for name in swarm.nodes if name not in owners])
    run_watched(swarm, 1.0)
    for owner in owners:
        swarm.kill(owner)
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert_sound(swarm)


def test_readers_leave_a_lease_holder_whose_download_slows_down() -> None:
    swarm = herd(sizes=[20 * MIB])
    swarm.pull()
    run_watched(swarm, 0.2)
    [slow] = fetching(swarm)
    swarm.nodes[slow].upstream_rate = 0.4 * MIB
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    assert all(node.finished_at < 10.0 for name, node in swarm.nodes.items() if name != slow)
    assert swarm.egress < 2.0


def test_a_lease_holder_whose_link_is_throttled_is_left_by_the_others() -> None:
    swarm = herd()
    swarm.pull()
    run_watched(swarm, 2.0)
    [slow] = fetching(swarm)
    node = swarm.nodes[slow]
    node.uplink.rate = node.downlink.rate = 0.001 * GBIT
    others = [other for name, other in swarm.nodes.items() if name != slow]
    while not all(other.finished_at for other in others) and swarm.now < 100.0:
        run_watched(swarm, swarm.now + 0.5)
    assert all(other.finished_at is not None for other in others)
    # The slow node alone would take ten minutes.
    assert swarm.now < 20.0
    assert swarm.egress <= 1.7


def test_each_side_of_a_split_cluster_fetches_once() -> None:
    swarm = herd(8, sizes=[10 * MIB] * 3)
    swarm.is_split_known = True
    for name in ALL[:4]:
        swarm.nodes[name].side = "left"
    swarm.pull()
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.egress == 2.0


def test_an_undetected_partition_costs_more_fetches_but_stops_no_pull() -> None:
    swarm = herd(8, sizes=[10 * MIB] * 3)
    for name in ALL[:4]:
        swarm.nodes[name].side = "left"
    swarm.pull()
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    assert max(swarm.most_upstream.values()) <= 6


def test_a_restarted_containerd_resumes_at_its_offset() -> None:
    swarm = herd(sizes=[25 * MIB] * 4)
    swarm.pull()
    for name in ("n1", "n2", fetching(swarm)[0] if fetching(swarm) else "n3"):
        run_watched(swarm, swarm.now + 0.5)
        swarm.containerd.restart(swarm.nodes[name])
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.egress <= 1.1


def test_a_pull_that_is_cancelled_hands_its_lease_on_at_once() -> None:
    swarm = herd()
    swarm.pull()
    run_watched(swarm, 1.0)
    [cancelled] = fetching(swarm)
    swarm.containerd.cancel(swarm.nodes[cancelled])
    run_watched(swarm, 15.0)
    assert_all_done(swarm)
    assert swarm.egress < 1.1


def test_a_lease_holder_that_never_commits_is_read_from_and_holds_nobody_up() -> None:
    swarm = herd(sizes=[20 * MIB])
    swarm.nodes["n0"].commit_delay = 1_000.0
    swarm.pull(ALL[:1])
    run_watched(swarm, 5.0)
    assert swarm.nodes["n0"].fetches[0].offset == 20 * MIB
    swarm.pull(ALL[1:])
    run_watched(swarm, 25.0)
    assert all(swarm.nodes[name].finished_at is not None for name in ALL[1:])
    assert swarm.egress == 1.0


def test_a_copy_that_takes_minutes_to_commit_is_read_all_the_while() -> None:
    swarm = herd(sizes=[20 * MIB])
    swarm.nodes["n0"].commit_delay = 1_000.0
    swarm.pull(ALL[:1])
    run_watched(swarm, 300.0)
    swarm.pull(ALL[1:])
    run_watched(swarm, 320.0)
    assert all(swarm.nodes[name].finished_at is not None for name in ALL[1:])
    assert swarm.egress == 1.0


def test_a_registry_that_goes_down_half_way_is_waited_for() -> None:
    swarm = herd(sizes=[40 * MIB])
    swarm.pull()
    run_watched(swarm, 1.0)
    rate, swarm.registry.rate = swarm.registry.rate, 0.0
    run_watched(swarm, 8.0)
    swarm.registry.rate = rate
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    assert swarm.egress <= 2.0


@pytest.mark.parametrize("keeps_ingests", [True, False])
@pytest.mark.parametrize("seconds", [1.0, 3.0, 8.0])
@pytest.mark.parametrize("at", [0.5, 2.0])
def test_a_brief_outage_does_not_send_every_node_to_the_registry(
    at: float, seconds: float, keeps_ingests: bool
) -> None:
    swarm = herd()
    swarm.keeps_ingests = keeps_ingests
    swarm.pull()
    run_watched(swarm, at)
    swarm.is_registry_away = True
    run_watched(swarm, at + seconds)
    swarm.is_registry_away = False
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    assert swarm.egress <= 2.0


@pytest.mark.parametrize("holders", [1, 2])
def test_without_a_registry_one_whole_copy_is_enough(holders: int) -> None:
    swarm = herd(8, sizes=[20 * MIB] * 3)
    swarm.registry.rate = 0.0
    for name in ALL[:holders]:
        swarm.give(name)
    swarm.pull(ALL[holders:])
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.registry.sent == 0


def test_no_node_exceeds_its_limit_of_partial_uploads() -> None:
    swarm = herd(40, sizes=[6 * MIB] * 12, has_shared_slots=False)
    swarm.max_partial_uploads = 8
    for node in swarm.nodes.values():
        node.slots = 12
    swarm.pull()
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    # The limit may be exceeded by one for each blob that has no other source.
    assert swarm.most_partial_uploads <= swarm.max_partial_uploads + len(swarm.sizes)
    assert swarm.egress <= 1.05


@pytest.mark.parametrize("seed", range(8))
def test_a_blob_is_fetched_once_if_its_lease_holder_cannot_serve_partial_copies(seed: int) -> None:
    swarm = herd(8, sizes=[25 * MIB] * 4, has_manifest=True, seed=seed)
    for name in ALL[:3]:
        swarm.nodes[name].can_serve_partial = False
    swarm.pull()
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0


@pytest.mark.parametrize("layers", [4, 12])
@pytest.mark.parametrize("what", ["stalls", "drips", "crawls"])
def test_a_lease_holders_bad_link_blocks_no_node_when_slots_are_shared(what: str, layers: int) -> None:
    swarm = herd(sizes=[100 * MIB // layers] * layers, has_manifest=True)
    swarm.pull(spread=0.1)
    run_watched(swarm, 1.0)
    slow = next(name for blob in swarm.blobs()[1:] for name in fetching(swarm, blob))
    node = swarm.nodes[slow]
    if what == "stalls":
        node.upstream_rate = 0.0
    else:
        node.uplink.rate = node.downlink.rate = {"drips": 0.001, "crawls": 0.01}[what] * GBIT
    others = [other for name, other in swarm.nodes.items() if name != slow]
    while not all(other.finished_at for other in others) and swarm.now < 60.0:
        run_watched(swarm, swarm.now + 0.25)
    assert swarm.now < 15.0
    run_watched(swarm, 300.0)
    # The slow node still completes the registry downloads that it has started.
    assert swarm.egress < 2.0


def test_many_small_blobs_do_not_lock_slots() -> None:
    swarm = herd(5, sizes=[100_000] * 60, has_manifest=True)
    swarm.pull(spread=0.2)
    run_watched(swarm, 120.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0


@pytest.mark.parametrize("place", [0, 4, 9])
@pytest.mark.parametrize("head_start", [0.2, 1.0])
def test_a_fresh_nodes_leased_layer_does_not_queue_behind_old_layers(head_start: float, place: int) -> None:
    sizes = [30 * MIB] * 10
    sizes[place] = MIB // 2
    swarm = herd(5, sizes, registry_rate=0.1 * GBIT)
    for node in swarm.nodes.values():
        node.downlink.rate = node.uplink.rate = 0.1 * GBIT
    for name in ALL[1:5]:
        swarm.give(name, but=[place])
    swarm.pull(ALL[:1])
    run_watched(swarm, head_start)
    swarm.pull(ALL[1:5])
    run_watched(swarm, 60.0)
    assert_all_done(swarm)
    assert swarm.registry.sent == sizes[place]
    # Nine layers take the fresh node 23 s.
    assert max(swarm.nodes[name].finished_at or 99.0 for name in ALL[1:5]) < head_start + 3.0
    assert swarm.nodes["n0"].finished_at is not None
    assert swarm.nodes["n0"].finished_at < 26.0


def test_a_node_that_joins_a_rollout_reads_existing_copies() -> None:
    swarm = herd(10)
    swarm.pull(ALL)
    run_watched(swarm, 3.0)
    swarm.pull(["n8", "n9"])
    run_watched(swarm, 30.0)
    assert_all_done(swarm)
    assert swarm.egress == 1.0
