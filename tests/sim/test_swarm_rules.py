"""Each rule of docs/architecture.md is left out in turn, and the case that it exists for must get worse."""

import math

import pytest

from fakes.sim_containerd import Image
from sim.herds import IMAGE, LAYER, MB, cluster, cold, in_opposite_orders, seconds_of_others, warm
from spegel_gossip.routing.swarm import bypass, fetch, mesh, owner, pieces, slots


def copies_for_a_herd():
    swarm = cold(cluster())
    swarm.run()
    return swarm.copies(IMAGE)


def seconds_for_one_layer():
    return seconds_of_others(warm(cluster(12), LAYER))


def seconds_with_a_slow_relay():
    swarm = warm(cluster(8), LAYER)
    swarm[1].host.up /= 100
    swarm.pulling.pop(swarm[1])
    return swarm.run()


def longest_pause_on_slow_links():
    swarm, image = cluster(12, rate=2), Image.of("app", [10 * MB] * 2)
    for number, node in enumerate(swarm.nodes.values()):
        swarm.pull([node], image, after=6 * number)
    swarm.run()
    return max(node.containerd.longest_pause for node in swarm.nodes.values())


def copies_between_zones():
    swarm = cold(cluster(8, zones=("near", "far")), LAYER)
    swarm.run()
    return swarm.net.between_zones / LAYER.size


def seconds_for_crossed_leases():
    return in_opposite_orders(cluster(2), [Image.of(f"app {number}", [MB]) for number in range(12)]).run()


def seconds_behind_a_slow_holder():
    return seconds_of_others(warm(cluster(3, first=(400, 40))))


def seconds_after_a_lease_stalls():
    swarm = cold(cluster(3), LAYER, head_start=0.1)
    swarm.run_for(0.5)
    for ingest in swarm[0].containerd.ingests.values():
        ingest.flow.is_open = False
    swarm.pulling.pop(swarm[0])
    swarm.may_bypass = False
    return swarm.run()


def copies_on_an_overloaded_machine():
    swarm = cold(cluster(3), LAYER, head_start=0.1)
    for node in swarm.nodes.values():
        node.mirror.cpu_share = 0.9
    swarm.run_for(0.5)
    swarm[0].host.up_free_at = swarm.clock.now + 4
    swarm.run()
    return swarm.copies(LAYER)


def suggest_the_lowest(supply, upload, piece):
    upload.suggested = piece
    supply._load.clear()


def ignore_zones(patch):
    build = owner.Participant
    patch.setattr(owner, "Participant", lambda name, _zone, *rest, **more: build(name, "", *rest, **more))


def never_step_aside(patch):
    patch.setattr(slots.Slots, "must_step_aside", lambda *_: False)
    patch.setattr(slots.Slots, "must_fetch_itself", lambda *_: False)


def never_stall(patch):
    patch.setattr(fetch, "STALL_TIMEOUT", math.inf)
    patch.setattr(bypass, "HEADROOM", 1e9)


RULES = {
    "one lease": (
        copies_for_a_herd,
        lambda patch: patch.setattr(owner.Owner, "_is_usable", lambda *_: False),
        5,
    ),
    "five sources": (seconds_with_a_slow_relay, lambda patch: patch.setattr(mesh, "SOURCES", 1), 1.5),
    "window": (seconds_for_one_layer, lambda patch: patch.setattr(pieces, "WINDOW", 4), 1.3),
    "least sent": (
        seconds_for_one_layer,
        lambda patch: patch.setattr(pieces.Supply, "_suggest", suggest_the_lowest),
        1.5,
    ),
    "overdue": (seconds_with_a_slow_relay, lambda patch: patch.setattr(pieces, "OVERDUE_FACTOR", 1e9), 1.5),
    "urgent": (
        longest_pause_on_slow_links,
        lambda patch: patch.setattr(pieces, "URGENT_AFTER", math.inf),
        1.5,
    ),
    "gateway": (copies_between_zones, ignore_zones, 2),
    "step aside": (seconds_for_crossed_leases, never_step_aside, 2),
    "second lease": (seconds_behind_a_slow_holder, lambda patch: patch.setattr(bypass, "HEADROOM", 1e9), 3),
    "stalls": (seconds_after_a_lease_stalls, never_stall, 3),
    "busy": (copies_on_an_overloaded_machine, lambda patch: patch.setattr(bypass, "MAX_CPU_SHARE", 1.0), 1.5),
}


@pytest.mark.parametrize("rule", RULES)
def test_a_rule_earns_its_place(rule, monkeypatch):
    measure, leave_out, factor = RULES[rule]
    with_rule = measure()
    leave_out(monkeypatch)
    assert measure() >= factor * with_rule


def test_a_blob_enters_a_zone_once():
    assert copies_between_zones() <= 1.1
