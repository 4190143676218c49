"""Nodes that reach each other only over IPv6."""

import pytest

from lab import images
from lab.node import PEER_PORT

pytestmark = pytest.mark.matrix

NODES = 2


@pytest.mark.parametrize("is_dual_stack", [False, True])
def test_layers_come_from_a_peer_over_ipv6(lab, is_dual_stack):
    holder, reader = lab.nodes
    addresses = {holder: "fd77::1", reader: "fd77::2"}
    seeds = [f"[{address}]:{PEER_PORT}" for address in addresses.values()]
    if is_dual_stack:  # The chart listens on one family only.
        seeds += [node.address for node in lab.nodes]
    for node, address in addresses.items():
        node.namespace.run("ip", "address", "replace", f"{address}/64", "dev", "eth0", "nodad")
        node.start(f"--advertise-address={address}", f"--peer-listen=[{address}]:{PEER_PORT}", seeds=seeds)
    for node in lab.nodes:
        node.wait_ready()
        node.wait_members("a", "b")
    image = images.image(7_400 + is_dual_stack, [images.MIB])
    name = lab.registry.push(image, "team/app", "v1")
    holder.containerd.pull(name)
    for digest in image.digests:
        reader.wait_holders(digest, holder.name)
    lab.registry.forget()

    reader.containerd.pull(name)

    assert reader.containerd.wrong_digests(image.digests) == []
    assert lab.registry.blob_bytes(image) == 0
    assert reader.admin("/cluster/findings")["nodes"] == NODES
