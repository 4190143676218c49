from collections import deque

import pytest

from spegel_gossip.swarm.pieces import STEP_BYTES
from spegel_gossip.swarm.writes import WriteTimer


def seconds_per_write(*writes):
    """Each write is the time at which its last byte was sent, and the time at which it was written."""
    timer = WriteTimer()
    sends = deque((STEP_BYTES * number, sent_at) for number, (sent_at, _) in enumerate(writes, 1))
    for number, (_, at) in enumerate(writes, 1):
        timer.written(sends, offset=STEP_BYTES * number, count=STEP_BYTES, at=at)
    return timer.pace * STEP_BYTES


@pytest.mark.parametrize(
    ("writes", "seconds"),
    [
        pytest.param([(0, 0.1), (5, 5.1), (10, 10.1)], 0.1, id="a slow source is not a slow containerd"),
        pytest.param([(0, 0.1), (0, 0.2), (0, 0.3)], 0.1, id="a queue counts once"),
        pytest.param([(0, 0), (1, 1.2), (2, 2), (3, 3.2), (4, 4.2)], 0.1, id="waits for a CPU count"),
        pytest.param([(0, 0.5)], 0, id="one write says nothing"),
        pytest.param([(0, 0.01), (1, 1.5), (2, 2.01)], 0.01, id="a hiccup"),
        pytest.param([(0, 0.01), (1, 4), (5, 8), (9, 9.01)], 0.01, id="pauses"),
        pytest.param([(1, 0.99), (2, 1.99)], 0, id="a coarse clock"),
    ],
)
def test_the_pace_is_the_time_that_containerd_itself_takes(writes, seconds):
    assert seconds_per_write(*writes) == pytest.approx(seconds)


def test_bytes_from_the_registry_are_not_timed():
    timer = WriteTimer()
    for number in range(1, 5):
        timer.written(deque([(1000, 0)]), offset=STEP_BYTES * number, count=STEP_BYTES, at=number / 10)
    assert timer.pace == 0
