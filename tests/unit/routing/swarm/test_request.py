from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.request import Fault, SwarmRequest
from spegel_gossip.routing.swarm.stalls import MAX_TRICKLE_RATE, TrickleDetector, partial_stall_timeout
from spegel_gossip.swim.names import name_hash

MB = 1_000_000
TIMEOUT = 2.75


def seconds_until_asked(before: float, rate: float) -> float | None:
    """Return the seconds until a drop from `before` to `rate` counts as a stall; None if over a minute."""
    detector = TrickleDetector()
    for _ in range(4):
        assert not detector.update(int(before / 2), waited=0.5, timeout=TIMEOUT)
    detector.source_changed()
    for halves in range(1, 120):
        if detector.update(int(rate / 2), waited=0.5, timeout=TIMEOUT):
            return halves / 2
    return None


def test_a_source_far_below_the_earlier_rate_is_abandoned_soon() -> None:
    assert seconds_until_asked(25 * MB, 0) == 3.0
    assert seconds_until_asked(25 * MB, 1.25 * MB) == 5.0


def test_a_shared_link_is_not_a_stall() -> None:
    assert seconds_until_asked(1_000 * MB, MAX_TRICKLE_RATE) is None


def test_a_source_that_was_always_slow_is_not_a_stall() -> None:
    assert seconds_until_asked(0.25 * MB, 0.1 * MB) is None


def test_pauses_between_chunks_are_not_a_stall() -> None:
    detector = TrickleDetector()
    for _ in range(20):
        assert not detector.update(1 << 20, waited=0.5, timeout=TIMEOUT)
        assert not detector.update(0, waited=1.5, timeout=TIMEOUT)


def test_stalled_sources_are_reported_once_and_failed_sources_always() -> None:
    request = SwarmRequest(Digest.of(b"a blob"))
    request.source_failed("a", Fault.USELESS)
    request.source_failed("b", Fault.SILENT)
    request.source_failed("c", Fault.NONE)
    first, second = request.need(), request.need()
    assert (first.failed, first.stalled) == ((name_hash("a"),), (name_hash("b"),))
    assert (second.failed, second.stalled) == ((name_hash("a"),), ())


def test_the_stall_timeout_grows_with_the_depth() -> None:
    timeouts = [partial_stall_timeout(depth) for depth in range(1, 40)]
    assert timeouts == sorted(timeouts)
    assert timeouts[-1] < 20.0
