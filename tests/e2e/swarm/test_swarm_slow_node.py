"""A slow node starts a new image before its peers, which must not inherit its rate."""

import pytest

from e2e import herds
from e2e.herds import Herd
from lab import images
from spegel_gossip.probes.sample import SAMPLE_BYTES

NODES = 3
SIZE = 80_000_000


def start_and_measure(lab, *, seed):
    """Let one node measure the registry, because these layers are too large for a cheap trial.

    Each test needs its own `seed`, because containerd keeps the images of earlier tests.
    """
    herds.start(lab, "--bypass-slow-peers")
    lab.nodes[1].containerd.pull(lab.registry.push(images.image(seed, [SIZE // 2]), f"slow/earlier{seed}"))
    return lab.nodes


@pytest.mark.matrix  # tests/simulation has slow lease holders, and test_swarm_slow_holder a real trial
def test_the_peers_replace_a_lease_holder_whose_downlink_is_slow(lab):
    slow, *others = start_and_measure(lab, seed=982)
    image = images.image(985, [SIZE])
    reference = lab.registry.push(image, "slow/downlink")
    slow.namespace.limit_bandwidth(12, upload=400)
    with Herd(lab, image, reference) as herd:
        herd.begin(slow)
        herd.wait_for(1 << 20)
        herd.begin(*others)
        herd.wait_ended(others)
        assert herd.arrived(slow) < SIZE
        herds.lift(lab)
        herd.wait_ended()
    assert herd.result().failed == []
    trials = sum(leases["counts"]["bypassed"] for leases in lab.leases())
    assert 1 < herd.result().egress <= 1 + trials * (1 + SAMPLE_BYTES / SIZE)  # each follows a timed probe


@pytest.mark.matrix
def test_the_peers_replace_a_lease_holder_whose_containerd_is_starved(lab):
    lab.registry.namespace.limit_bandwidth(400)  # A limit after the measurement would be a second fault.
    slow, *others = start_and_measure(lab, seed=983)
    image = images.image(986, [3 * SIZE])
    reference = lab.registry.push(image, "slow/containerd")
    with Herd(lab, image, reference) as herd:
        herd.begin(slow)
        herd.wait_for(1 << 20)
        with slow.containerd.starved(0.005):
            herd.begin(*others)
            herd.wait_ended(others)
            assert herd.arrived(slow) < 3 * SIZE
        herds.lift(lab)
        herd.wait_ended()
    assert herd.result().failed == []
    assert herd.result().egress <= 2


@pytest.mark.matrix  # tests/simulation has the rule's relatives
def test_a_node_that_has_been_slow_gives_way_and_says_so(lab):
    slow, *_ = start_and_measure(lab, seed=984)
    slow.namespace.limit_bandwidth(8, upload=400)
    slow.containerd.pull(lab.registry.push(images.image(987, [12_000_000]), "slow/first"))
    herds.lift(lab)

    reasons = []
    for seed in (988, 989):
        slow.containerd.pull(reference := lab.registry.push(images.image(seed, [SIZE // 4]), f"slow/{seed}"))
        reasons.append(slow.wait_pull(reference)["gave_way"])

    assert "its best rate is" in reasons[0]
    assert reasons[1] != reasons[0]  # It has found out that its link is fast again.
