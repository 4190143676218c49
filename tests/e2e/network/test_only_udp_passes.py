"""A holder responds over UDP but not over TCP, so the cluster appears healthy."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from lab import images
from lab.cluster import Lab
from lab.node import PEER_PORT, Node

SWITCHES = "spegel_gossip_transfer_source_switches_total"

Fault = Callable[[Node, Node], AbstractContextManager[None]]


def dropped(above: int) -> Fault:
    @contextmanager
    def begin(holder: Node, puller: Node) -> Iterator[None]:
        holder.namespace.close_port(PEER_PORT, "tcp", above=above)
        puller.namespace.close_port_from(PEER_PORT, "tcp", above=above)
        yield

    return begin


def reset(above: int) -> Fault:
    @contextmanager
    def begin(holder: Node, _puller: Node) -> Iterator[None]:
        holder.namespace.reset_port(PEER_PORT, above=above)
        yield

    return begin


@contextmanager
def one_way(holder: Node, _puller: Node) -> Iterator[None]:
    holder.namespace.close_port(PEER_PORT, "tcp")
    yield


def silent_proxy(holder: Node, _puller: Node) -> AbstractContextManager[None]:
    return holder.namespace.silent_proxy(PEER_PORT)


FAULTS = {
    "no-connection": dropped(0),
    "one-way": one_way,
    "no-answer": dropped(100),
    "large-packets-lost": dropped(1_000),
    "refused": reset(0),
    "reset-after-connecting": reset(100),
    "silent-proxy": silent_proxy,
}
ON_EVERY_CHANGE = {"no-connection", "large-packets-lost", "reset-after-connecting"}
"""One fault that stops the connection, one that stops the response, and one that is an error at once."""

CASES = [
    pytest.param(fault, id=name, marks=() if name in ON_EVERY_CHANGE else pytest.mark.matrix)
    for name, fault in FAULTS.items()
]


@pytest.mark.parametrize("fault", CASES)
def test_a_holder_with_blocked_tcp_delays_at_most_one_request(lab: Lab, fault: Fault) -> None:
    holder, puller, _ = lab.nodes
    lab.start_nodes()
    pushed = [images.image(number, [300_000]) for number in (931, 932)]
    references = [lab.registry.push(one, f"team/udp{number}", "v1") for number, one in enumerate(pushed)]
    for reference in references:
        holder.containerd.pull(reference)
        puller.wait_holders(reference, holder.name)
    # Parallel requests would count one wait twice. The transfer service requests the config alone anyway.
    in_turn = [] if puller.containerd.build.has_transfer_service else ["--max-concurrent-downloads=1"]
    with fault(holder, puller):
        for reference, image in zip(references, pushed, strict=True):
            puller.containerd.pull(reference, arguments=in_turn)
            assert puller.containerd.wrong_digests(image.digests) == []
            # Gossip may have found out before the first pull did.
            assert puller.metrics().get(SWITCHES, 0) <= 1
