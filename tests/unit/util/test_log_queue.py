import os

from prometheus_client import REGISTRY

from spegel_gossip.util.log_queue import MAX_QUEUED_BYTES, LogQueue


def dropped():
    return REGISTRY.get_sample_value("spegel_gossip_log_lines_dropped_total")


def test_a_stalled_reader_gets_whole_lines_in_order_and_the_rest_is_counted():
    reader, writer = os.pipe()
    queue, before = LogQueue(writer), dropped()
    lines = [b"%0999d\n" % number for number in range(3 * MAX_QUEUED_BYTES // 1000)]

    for line in lines:
        queue.write(line)

    lost = int(dropped() - before)
    assert 0 < lost <= len(lines) - MAX_QUEUED_BYTES // 1000
    with os.fdopen(reader, "rb") as log:
        received = [log.readline() for _ in range(len(lines) - lost)]
        queue.drain()
        os.close(writer)
        assert log.read() == b""
    assert received == sorted({*received} & {*lines})
