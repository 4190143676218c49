"""A long pull stays with its peers for as long as the bound allows, and no longer."""

from dataclasses import replace

import pytest

from simulation import long_pulls
from simulation.oracle import judge
from simulation.scenario import with_other_digests
from simulation.verdict import EXCEPTED
from spegel_gossip.swarm.estimate import PATIENCE


@pytest.mark.parametrize(
    ("name", "copies"),
    [
        ("holder_pauses", 0),
        ("own_containerd_pauses", 0),
        ("own_disk_pauses", 0),
        ("own_disk_is_slow", 0),
        ("registry_pauses", 1),
        ("registry_slows_down", 1.1),
        ("registry_was_slow_once", 1),
        pytest.param("busy_readers", 0, marks=pytest.mark.slow),
        ("busy_cold_herd", 1),
        ("lease_holder_pauses", 1),
        ("lease_holder_pauses_before_its_first_write", 1),
        ("lease_holder_is_lost", 1.2),
        ("first_trial_gets_most_of_the_link", 0.4),  # the budget for measuring
        ("two_slow_nodes", 3),
        ("herd_follows_the_winner", 1),
        pytest.param("herd_follows_the_winner_beside_a_complete_copy", 2, marks=pytest.mark.matrix),
        ("one_of_two_holders_is_slow", 0),
        ("pulls_queue_behind_a_slow_holder", 1),
        ("first_trial_meets_a_throttled_connection", 1),
        ("slow_spell_ends_after_a_trial", 1),
        ("large_layer_follows_a_hiccup", 1.1),
        ("small_layers_use_up_the_slack", 1),
        ("one_write_takes_over_20_seconds", 1),
        ("registry_owner_missed_the_measurements", 1),
        ("dead_cache", 2.35),  # a trial, and its timed probe
        ("holder_is_cut_off", 1),
        ("unmeasured_and_nearly_done", 0),
        ("slow_holder_and_unmeasured_registry", 1),
        ("two_layers_hide_the_rate_of_the_link", 1),
        ("slow_holder_after_a_slow_spell", 1),
        ("slow_holder_after_a_brief_fast_pull", 1),
        pytest.param("herd_requests_in_different_orders", 2, marks=pytest.mark.slow),
        pytest.param("every_uplink_is_slow", 5, marks=pytest.mark.slow),
        pytest.param("herd_leaves_for_throttled_connections", 1, marks=pytest.mark.slow),
        ("other_holders_are_slow_too", 1),
        ("fast_holder_pauses_beside_a_slow_registry", 0),
        ("lease_holder_is_slow_and_a_trial_hangs", 3),
        ("config_wins_a_trial", 0),
        ("first_herd", 1.05),
        ("unpacking_shares_busy_cpus", 1),
        ("busy_lease_holder_leaves_its_readers_little_to_do", 1),
        ("slow_node_leads_the_first_herd", 2),
        ("slow_registry_in_the_first_herd", 1),
        ("crossed_leases_queue_again", 1),
        ("busy_reader_leaves_a_slow_holder", 1),
        ("idle_reader_leaves_a_busy_lease_holder", 2),
        ("thin_uplink_to_a_private_image", 1.34),
        ("uplink_is_shared_with_another_pull", 1.07),
        ("pull_recovers_during_each_probe", 1.12),  # two timed probes
        ("slow_reader_has_lost_a_trial", 0),
        ("only_concurrent_downloads_were_measured", 2),
        ("slow_leader_measures_after_a_small_trial", 2.05),
        ("only_source_pauses", 1),
        ("only_source_pauses_in_a_long_pull", 1.09),  # and a timed probe
    ],
)
def test_a_pull_keeps_the_bound_and_spares_the_registry(name, copies):
    verdict = judge(scenario := getattr(long_pulls, name))

    assert verdict.findings == []
    assert [one for one in verdict.exceptions if one.rule == EXCEPTED] == []
    assert verdict.copies_of(scenario.images[-1]) <= copies + 0.001


@pytest.mark.parametrize("salt", range(6))
def test_a_pull_leaves_silent_peers_in_time_whatever_the_order_of_its_layers(salt):
    """In some orders, the peers are silent only near the pull's end, and its first probe comes too early."""
    verdict = judge(with_other_digests(long_pulls.silent_peers_have_nothing_under_way, salt))

    assert verdict.findings == []
    assert [one for one in verdict.exceptions if one.rule == EXCEPTED] == []
    assert verdict.copies <= 2


def test_a_registry_that_was_always_slow_is_held_to_its_measured_rate():
    verdict = judge(long_pulls.registry_has_recovered)

    assert verdict.findings == []
    assert [one.circumstance for one in verdict.exceptions] == ["the registry is faster than ever measured"]


def test_a_trial_that_hangs_does_not_tie_other_nodes_to_a_slow_lease_holder():
    verdict = judge(scenario := long_pulls.another_nodes_trial_hangs)
    _, healthy = verdict.seconds(len(scenario.events) - 1)

    assert healthy < 2 * PATIENCE  # it waits for that one turn, in virtual time


def test_a_trial_that_hangs_is_repeated_when_the_pull_is_twice_as_old():
    verdict = judge(scenario := long_pulls.registry_hangs_during_a_trial)
    _, seconds = verdict.seconds(len(scenario.events) - 2)

    assert seconds < 4 * PATIENCE  # in virtual time; the holder would need over 100 s


@pytest.mark.parametrize("seed", range(2))
def test_a_thin_uplink_carries_one_copy(seed):
    """The ring decides how many nodes probe. They cut their probes short, so count the bytes on the link."""
    verdict = judge(replace(long_pulls.thin_uplink, seed=seed))

    assert verdict.findings == []
    assert verdict.copies <= 1.05


def test_a_trial_that_containerd_repeats_after_a_challenge_is_still_the_trial():
    verdict = judge(long_pulls.trial_is_challenged)
    lines = [text for _, _, text, _ in verdict.mirrored.timeline]

    assert [one[-3:] for one in lines if one.startswith("GET one0 from")] == ["307", "401", "307", "206"]
    assert verdict.findings == []
