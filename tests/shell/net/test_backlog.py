import os
import socket
import subprocess

import pytest

from spegel_gossip.net.backlog import ReceiveBacklog, receive_queues


@pytest.mark.parametrize(
    ("lengths", "unread"),
    [
        pytest.param([900], 0, id="a burst"),
        pytest.param([900, 0, 800], 0, id="drained in between"),
        pytest.param([900, 900, 900], 0, id="never read"),
        pytest.param([900, 700], 700, id="read slowly"),
        pytest.param([900, 700, 700], 700, id="read less often than sampled"),
        pytest.param([900, 700, 0], 0, id="caught up"),
    ],
)
def test_only_a_standing_queue_of_an_active_socket_counts(lengths, unread):
    backlog = ReceiveBacklog()
    for length in lengths:
        backlog.add_sample({"socket": length} if length else {})
    assert backlog.unread_bytes == unread


def test_only_the_outgoing_connections_of_other_processes_are_listed():
    with socket.create_server(("127.0.0.1", 0)) as server:
        ends = [socket.create_connection(server.getsockname()), server.accept()[0]]
        outgoing, incoming = (f"socket:[{os.fstat(end.fileno()).st_ino}]" for end in ends)
        for sender, receiver in (ends, reversed(ends)):
            sender.sendall(bytes(1234))
            receiver.recv(1234, socket.MSG_PEEK | socket.MSG_WAITALL)
        assert outgoing not in receive_queues()

        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[end.fileno() for end in ends]):
            for end in ends:
                end.close()
            # The kernel can skip a row while other sockets open and close.
            samples = [receive_queues() for _ in range(5)]
    assert (1234, None) in [(sample.get(outgoing), sample.get(incoming)) for sample in samples]
