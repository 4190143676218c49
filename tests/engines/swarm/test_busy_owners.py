"""Large herds whose mirrors have little CPU: an owner's load stays level, and the registry sends one copy."""

import random
import sys

import pytest

from engines.swarm.containerd import Image
from engines.swarm.cpu import CpuLimit
from engines.swarm.herds import MB, cluster, within
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.swarm.messages import MAX_PAUSE, REPORT_INTERVAL, NodeRole, Report
from spegel_gossip.swarm.node import SwarmNode
from spegel_gossip.swarm.owner_choice import MAX_UNANSWERED, OwnerChoice

KEY = pack_key(Digest.of(b"layer"))
SLOW_CPU = CpuLimit(0.1, handling=200e-6)


def herd(count, limit, *, seconds, size=MB // 4):
    swarm = cluster(count, rate=1_000, chunk=1 << 20).measure_registry().limit_cpus(limit)
    image = Image.of("app", [size])
    return within(seconds, swarm, image), image


def test_no_reader_leaves_an_owner_that_a_herd_keeps_busy():
    swarm, image = herd(400, CpuLimit(0.1), seconds=0.8)
    owners = {swarm.first_owner(blob) for blob in (image.manifest, *image.layers)}
    for node in swarm.nodes.values():
        node.mirror.engine.owner.counts.clear()
    swarm.run()

    assert {node for node in swarm.nodes.values() if node.mirror.engine.owner.counts["attached"]} == owners
    assert not any(node.mirror.cpu.dropped for node in swarm.nodes.values())
    assert swarm.copies(image) == 1


@pytest.mark.parametrize(
    ("count", "limit", "seconds", "size"),
    [
        (500, SLOW_CPU, 0.5, MB // 4),
        pytest.param(1_000, SLOW_CPU, 2, 20 * MB, marks=pytest.mark.slow),
        pytest.param(1_000, CpuLimit(0.1), 0, 20 * MB, marks=pytest.mark.slow),
    ],
)
def test_a_herd_that_overloads_its_owners_gets_one_copy(count, limit, seconds, size):
    swarm, image = herd(count, limit, seconds=seconds, size=size)
    swarm.run()
    assert (swarm.copies(image), swarm.failures) == (1, 0)


@pytest.mark.parametrize("pause", [0, 1, MAX_PAUSE, 1e9])
def test_a_pause_does_not_make_a_waiting_reader_slower_to_leave_a_dead_owner(pause):
    owner = OwnerChoice(["dead", "next"])
    owner.answered(0.0, pause_ms=int(1000 * pause), interval=REPORT_INTERVAL)
    while not owner.is_silent:
        owner.sent(owner.due_at)
    assert owner.due_at == pytest.approx((1 + MAX_UNANSWERED) * REPORT_INTERVAL)


def test_a_reader_returns_to_an_owner_that_answers_late_unless_another_has_answered():
    owner = OwnerChoice(["busy", "slow", "idle"])
    owner.leave_silent(1)
    owner.leave_silent(2)

    assert (owner.take_back("busy", 2), owner.take_back("busy", 1), owner.name) == (False, True, "busy")
    owner.answered(0.0, pause_ms=0)
    assert (owner.take_back("slow", 2), owner.name) == (False, "busy")


def lines_run(work):
    count, before = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count


@pytest.mark.parametrize(
    ("role", "others"),
    [(role, others) for role in (NodeRole.READING, NodeRole.WAITING) for others in (role, NodeRole.HOLDING)]
    + [(NodeRole.GONE, NodeRole.WAITING)],
    ids=lambda role: role.name,
)
def test_the_work_for_a_report_does_not_grow_with_the_herd(role, others):
    def work_in_a_herd_of(count):
        directory = Directory("owner", 1, "", max_datagram=1_000, rng=random.Random(1))
        directory.start(0.0)
        node = SwarmNode(directory, random.Random(1))

        def report(number, role):
            directory.member_alive(f"n{number}", 1, "", 0.0)
            message = Report(1, KEY, role, 0, 20 * MB, role is not NodeRole.WAITING, must_decide=True)
            node.receive(message, f"n{number}", 1.0)

        report(0, NodeRole.FETCHING)
        for number in range(1, count):
            report(number, others)
        return lines_run(lambda: report(count, role))

    assert work_in_a_herd_of(500) <= 1.25 * work_in_a_herd_of(25)
