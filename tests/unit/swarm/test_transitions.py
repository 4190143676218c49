from spegel_gossip.oci.digest import Digest
from spegel_gossip.swarm.transitions import TRANSITIONS, Decision, Reason


def test_every_reason_has_a_transition():
    assert list(TRANSITIONS) == list(Reason)


def test_a_decision_names_the_rates_that_are_known():
    decision = Decision(Reason.TRIAL_WON, Reason.UNMEASURED, "app", Digest.of(b""), 1e6, None, 25e6)
    assert str(decision).endswith("(MB/s per blob: peers 1.0, registry 25.0)")
