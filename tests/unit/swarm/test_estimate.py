"""When one pull complains about its peers. Each test is the case that a branch of the estimate exists for."""

import pytest

from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.bandwidth import Bandwidth
from spegel_gossip.swarm.estimate import PATIENCE, Conditions, Estimate
from spegel_gossip.swarm.history import History
from spegel_gossip.swarm.messages import TICK_INTERVAL, Measurement
from spegel_gossip.swarm.owner_choice import OwnerChoice
from spegel_gossip.swarm.schedule import Rates
from spegel_gossip.swarm.state import Fetch
from spegel_gossip.swarm.transitions import Reason
from spegel_gossip.swarm.workload import Workload

MB = 1_000_000
REGISTRY = "registry.test"
OWN, SLOW, FAST = 0, MB, 20 * MB


class SlowLink(Bandwidth):
    def is_behind_slow_link(self, *_):
        return True


def history_of(rates, *, latency=0.0, registry=REGISTRY):
    """`rates` has the rate that each node has measured. This node has never received more than its own."""
    history = History(OWN)
    for node, rate in rates.items():
        if node == OWN:
            history.measured(registry, Rates(rate, rate, latency), 0.0)
            history.took_in(rate, 0.0)
        else:
            history.merge(registry, [Measurement(node, 0, rate, rate, 0, rate, rate, rate)], 0.0)
    return history


def complaint(
    history, *, pace, size=60 * MB, holders=(), ceiling=0, share=1.0, link=Bandwidth, pause=0.0, ignored=()
):
    """Read one layer, and return the first complaint that is not `ignored`, or None.

    The layer arrives at `pace` after a `pause`. Without `holders`, it comes from a lease holder.
    """
    workload = Workload()
    fetch = Fetch(
        blob=Digest.of(b"layer"),
        size=size,
        start=0,
        offset=0,
        started_at=0.0,
        pull_id=1,
        owner=OwnerChoice([]),
        holders=holders,
    )
    workload.opened(fetch, {})
    estimate = Estimate(REGISTRY, workload, history, link())
    estimate.ceiling = ceiling
    node = Conditions(
        leases=[],
        share=share,
        is_registry_failing=False,
        is_stopping=False,
        is_mirror_lagging=False,
        busy_node_multiplier=1.0,
        registry_distance=0.0,
    )
    now = 0.0
    while fetch.remaining:
        now += TICK_INTERVAL
        estimate.advance(now, TICK_INTERVAL, node)
        if (reason := estimate.complaint(now)) and reason not in ignored:
            return reason
        if now > pause:
            fetch.offset += (count := int(pace * TICK_INTERVAL))
            estimate.schedule.record(received=count)
    return None


@pytest.mark.parametrize(("pace", "reason"), [(SLOW, None), (SLOW / 10, Reason.LATE)])
def test_a_lost_trial_gives_a_deadline_at_an_unmeasured_registry(pace, reason):
    assert complaint(history_of({}), pace=pace, size=5 * MB, ceiling=SLOW) is reason


def test_a_slow_nodes_measurement_does_not_lower_the_rate_of_a_lost_trial():
    assert complaint(history_of({1: SLOW}), pace=SLOW, ceiling=FAST) is Reason.LATE


def test_a_pull_that_has_lost_a_trial_does_not_measure_the_registry_again():
    assert complaint(history_of({}), pace=SLOW, ceiling=SLOW, pause=5) is None


@pytest.mark.parametrize(("ceiling", "reason"), [(SLOW, None), (0, Reason.LATE)])
def test_a_link_that_keeps_the_pace_of_a_lost_trial_is_not_left_as_slow(ceiling, reason):
    assert complaint(history_of({}), pace=SLOW, ceiling=ceiling, link=SlowLink) is reason


@pytest.mark.parametrize(("pace", "reason"), [(SLOW, None), (SLOW / 10, Reason.LATE)])
def test_a_slow_node_has_a_deadline_at_a_registry_that_no_node_has_measured(pace, reason):
    history = history_of({OWN: SLOW, 1: FAST}, registry="other.test")

    assert complaint(history, pace=pace, size=5 * MB) is reason


@pytest.mark.parametrize(("holders", "reason"), [(("a", "b"), None), (("a",), Reason.LATE)])
def test_a_slow_node_blames_its_own_link_only_if_it_lags_behind_two_sources(holders, reason):
    assert complaint(history_of({OWN: SLOW, 1: FAST}), pace=SLOW, holders=holders) is reason


@pytest.mark.parametrize(("share", "reason"), [(0.1, None), (1.0, Reason.LATE)])
def test_ten_pulls_on_a_node_expect_a_tenth_of_the_rate_each(share, reason):
    assert complaint(history_of({1: FAST, 2: FAST}), pace=FAST / 10, share=share) is reason


def test_a_measurement_that_began_minutes_late_does_not_excuse_a_trickle():
    history = history_of({OWN: FAST}, latency=12 * PATIENCE)

    assert complaint(history, pace=SLOW / 2) is Reason.LATE


def test_a_large_pull_does_not_wait_for_silent_peers_until_containerd_times_out():
    assert complaint(history_of({OWN: SLOW}), pace=SLOW, pause=30) is Reason.STALLED


def test_silent_peers_stall_a_pull_that_may_not_try_an_unmeasured_registry():
    """Only a stall justifies the trial of a large layer, so the pull outlasts its other complaints."""
    history = history_of({})

    assert complaint(history, pace=SLOW, pause=PATIENCE + 1, ignored={Reason.UNMEASURED}) is Reason.STALLED


def test_a_brief_pause_is_no_reason_to_try_an_unmeasured_registry():
    assert complaint(history_of({}), pace=FAST, size=10 * MB, pause=1) is None


def test_a_long_pause_at_an_unmeasured_registry_allows_only_a_cheap_trial():
    assert complaint(history_of({}), pace=FAST, pause=5) is Reason.UNMEASURED


def test_a_steady_flow_is_enough_reason_to_measure_the_registry_in_a_long_pull():
    assert complaint(history_of({}), pace=SLOW) is Reason.UNMEASURED


def test_a_steady_flow_that_ends_within_the_bound_needs_no_measurement():
    assert complaint(history_of({}), pace=SLOW, size=2_500_000) is None
