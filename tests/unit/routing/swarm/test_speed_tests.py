import pytest

from spegel_gossip.routing.swarm.speed_tests import (
    MAX_TEST_BYTES,
    MAX_TEST_DURATION,
    SpeedTest,
    SpeedTests,
    is_own_link_fast,
    is_source_slow,
)


@pytest.mark.parametrize(
    ("results", "is_slow"),
    [
        pytest.param([("source", True)], False, id="slow registry"),
        pytest.param([("source", False), ("a", False), ("b", False)], False, id="all links are slow"),
        pytest.param([("source", False), ("a", True), ("source", False)], False, id="frozen source"),
        pytest.param([("source", False), ("a", True), ("source", True), ("source", True)], False, id="pause"),
        pytest.param([("source", False), ("a", True), ("source", True), ("source", False)], True, id="slow"),
    ],
)
def test_a_source_is_slow_only_if_it_responds_and_fails_twice(results, is_slow):
    tests, conclusions = SpeedTests(), []
    check = is_source_slow("source", 5e6, own_link=is_own_link_fast(["a", "b"]))
    tests.start(check, 0.0, if_true=conclusions.append)
    for peer, passes in results:
        [test] = tests.drain()
        assert test.peer == peer
        if passes:
            tests.completed(test, tests.deadline - 0.01)
        else:
            tests.handle_timer(tests.deadline)
    assert not tests.is_running
    assert bool(conclusions) == is_slow


def test_a_late_result_does_not_count_for_the_next_test():
    tests, conclusions = SpeedTests(), []
    tests.start(is_own_link_fast(["a", "b"]), 0.0, if_true=conclusions.append)
    [first] = tests.drain()
    tests.handle_timer(tests.deadline)

    tests.completed(first, 0.2)

    assert tests.is_running
    assert conclusions == []


@pytest.mark.parametrize("rate", [1e3, 1e6, 1e9, 2**64])
def test_size_and_duration_are_bounded_at_any_rate(rate):
    test = SpeedTest("a", rate)
    assert 0 < test.size <= MAX_TEST_BYTES
    assert test.timeout <= MAX_TEST_DURATION
