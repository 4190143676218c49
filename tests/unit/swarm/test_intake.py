import pytest

from spegel_gossip.swarm.intake import IntakeMeter

MIB = 1 << 20
STEADY = [1] * 36
BURSTS = ([0] * 17 + [18]) * 2


@pytest.mark.parametrize(
    ("arrivals", "writes"),
    [(STEADY, STEADY), (STEADY, BURSTS), (BURSTS[::-1], STEADY)],
    ids=["steady", "a late piece releases the window", "a slow disk lets it fill"],
)
def test_a_burst_does_not_make_a_node_fast(arrivals, writes):
    meter = IntakeMeter()
    meter.written(MIB, 0.0, slots=3)
    rates = []
    for second, (arrived, written) in enumerate(zip(arrivals, writes, strict=True), start=1):
        meter.arrived(arrived * MIB)
        rates += [meter.written(MIB, second, slots=3) for _ in range(written)]

    assert MIB / 2 <= max(filter(None, rates)) <= MIB


def test_a_slow_disk_is_timed_although_everything_arrives_before_its_first_write():
    meter = IntakeMeter()
    meter.arrived(9 * MIB)
    meter.tick(0.0, is_downloading=True)

    rates = [meter.written(MIB, second, slots=3) for second in range(1, 10)]

    assert rates[-1] == MIB
