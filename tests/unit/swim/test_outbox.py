from fakes.swim_values import address_of
from spegel_gossip.swim.outbox import MAX_DATAGRAMS, Datagram, Outbox


def test_the_datagram_queue_is_bounded() -> None:
    outbox = Outbox()
    for _ in range(MAX_DATAGRAMS + 10):
        outbox.send(Datagram(b"x", address_of("n1"), "n1"))
    assert len(outbox.take_datagrams()) == MAX_DATAGRAMS
    assert outbox.take_datagrams() == []
