"""Each rule of docs/internals is left out in turn, and the case that it exists for must get worse."""

import math
from functools import partial

import pytest

from engines.swarm.containerd import Image
from engines.swarm.herds import IMAGE, LAYER, MB, cluster, cold, in_opposite_orders, seconds_of_others, warm
from engines.swarm.rollouts import Rollout, holder_pauses, own_disk_is_slow, registry_pauses
from spegel_gossip.swarm import history, mesh, owner, pull, schedule, slots, supply, turns, window
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.swarm.state import Fallback


def peers_only(swarm):
    swarm.fallback = Fallback.LAST_RESORT
    return swarm


def copies_for_a_herd():
    swarm = cold(cluster().measure_registry())
    swarm.run()
    return swarm.copies(IMAGE)


def seconds_for_one_layer():
    return seconds_of_others(warm(peers_only(cluster(12)), LAYER))


def seconds_over_a_long_link():
    return cold(peers_only(cluster(2, rate=10_000, registry=10_000, latency=0.002)), LAYER).run()


def seconds_with_a_slow_relay():
    swarm = warm(peers_only(cluster(8)), LAYER)
    swarm[1].host.up /= 100
    swarm.pulling.pop(swarm[1])
    return swarm.run()


def longest_pause_on_slow_links():
    swarm, image = peers_only(cluster(12, rate=2)), Image.of("app", [10 * MB] * 2)
    for number, node in enumerate(swarm.nodes.values()):
        swarm.pull([node], image, after=6 * number)
    swarm.run()
    return max(node.containerd.longest_pause for node in swarm.nodes.values())


def copies_between_zones():
    swarm = cold(cluster(8, zones=("near", "far")), LAYER)
    swarm.run()
    return swarm.net.between_zones / LAYER.size


def seconds_for_crossed_leases():
    return in_opposite_orders(
        peers_only(cluster(2)), [Image.of(f"app {number}", [MB]) for number in range(12)]
    ).run()


def seconds_behind_a_slow_holder():
    return seconds_of_others(warm(cluster(3, first=(400, 40)).measure_registry()))


def seconds_without_a_history():
    return seconds_of_others(warm(cluster(3, first=(400, 20)), Image.of("app", [10 * MB] * 4)))


def seconds_after_a_lease_stalls():
    swarm = cold(cluster(3), LAYER, head_start=0.1)
    swarm.fallback = Fallback.WHEN_STALLED
    swarm.run_for(0.5)
    for ingest in swarm[0].containerd.ingests.values():
        ingest.flow.is_open = False
    swarm.pulling.pop(swarm[0])
    return swarm.run()


def copies_from_a_registry_that_has_slowed():
    swarm = cluster(8, registry=400).measure_registry()
    swarm.registry.up /= 20
    cold(swarm, image := Image.of("app", [60 * MB])).run()
    return swarm.copies(image)


def one_plus_extra_copies(fault, *, at=1, is_held=True):
    return (
        1 + Rollout(nodes=2, size=60 * MB, per_connection=40, link=40, is_held=is_held).run(fault, at=at)[1]
    )


def pieces_for_a_lone_reader():
    swarm = cluster(3)
    for holder in (swarm[1], swarm[2]):
        swarm.hold(holder, LAYER)
    swarm.pull([swarm[0]], LAYER)
    swarm.run()
    return 1 + swarm.between_peers


def suggest_the_lowest(source, _upload):
    source._load.clear()
    source._pull_load.clear()


def ignore_zones(patch):
    patch.setattr(owner.Owner, "_zone_of", lambda *_: owner.Zone("", 0.0))


def never_step_aside(patch):
    patch.setattr(slots.Slots, "ending_for", lambda *_, **__: None)


def never_be_late(patch):
    patch.setattr(schedule.Schedule, "is_late", lambda *_: False)
    patch.setattr(schedule.Schedule, "may_be_late", lambda *_, **__: False)


def ignore_lost_bytes(patch):
    build = turns.Turn
    patch.setattr(turns, "Turn", lambda *fields, **more: build(*fields, **more | {"lost": 0}))


RULES = {
    "one lease": (
        copies_for_a_herd,
        lambda patch: patch.setattr(owner.Owner, "_is_usable", lambda *_: False),
        5,
    ),
    "five sources": (seconds_with_a_slow_relay, lambda patch: patch.setattr(mesh, "SOURCES", 1), 1.5),
    "window": (seconds_for_one_layer, lambda patch: patch.setattr(window, "WINDOW", 4), 1.3),
    "runs": (
        seconds_over_a_long_link,
        lambda patch: patch.setattr(window.Window, "_limited", lambda *_: 1),
        1.5,
    ),
    "least sent": (
        seconds_for_one_layer,
        lambda patch: patch.setattr(supply.Supply, "_withdraw_suggestion", suggest_the_lowest),
        1.5,
    ),
    "overdue": (seconds_with_a_slow_relay, lambda patch: patch.setattr(window, "OVERDUE_FACTOR", 1e9), 1.5),
    "urgent": (
        longest_pause_on_slow_links,
        lambda patch: patch.setattr(window, "URGENT_AFTER", math.inf),
        1.5,
    ),
    "gateway": (copies_between_zones, ignore_zones, 2),
    "step aside": (seconds_for_crossed_leases, never_step_aside, 2),
    "streams": (
        pieces_for_a_lone_reader,
        lambda patch: patch.setattr(owner.Owner, "_own_copy", lambda *_: []),
        2,
    ),
    "schedule": (seconds_behind_a_slow_holder, never_be_late, 3),
    "doubt": (
        seconds_without_a_history,
        lambda patch: patch.setattr(history.History, "is_measured", lambda *_: True),
        3,
    ),
    "patience": (seconds_after_a_lease_stalls, lambda patch: patch.setattr(pull, "PATIENCE", 1e3), 3),
    "slack grows": (
        partial(one_plus_extra_copies, registry_pauses, is_held=False),
        lambda patch: patch.setattr(schedule.Schedule, "spare", lambda *_, **__: 0),
        1.05,
    ),
    "own containerd": (
        partial(one_plus_extra_copies, own_disk_is_slow),
        lambda patch: patch.setattr(SwarmNode, "blocked", lambda *_, **__: None),
        1.1,
    ),
    "silent source": (
        partial(one_plus_extra_copies, holder_pauses),
        lambda patch: patch.setattr(pull.Pull, "waits_for", lambda *_: False),
        1.1,
    ),
    "ration": (copies_from_a_registry_that_has_slowed, ignore_lost_bytes, 1.3),
    "turns": (
        copies_from_a_registry_that_has_slowed,
        lambda patch: patch.setattr(turns._Entry, "has_turn", False),
        2,
    ),
}


@pytest.mark.parametrize("rule", RULES)
def test_a_rule_earns_its_place(rule, monkeypatch):
    measure, leave_out, factor = RULES[rule]
    with_rule = measure()
    leave_out(monkeypatch)
    assert measure() >= factor * with_rule


def test_a_blob_enters_a_zone_once():
    assert copies_between_zones() <= 1.1
