"""`doctor IMAGE` after a pull that began at a slow peer, and ended at the registry."""

import json

import pytest

from lab import images, kubelet
from lab.process import wait_until
from spegel_gossip.diagnostics.doctor.image import SLOW_SECONDS

pytestmark = pytest.mark.matrix

NODES = 2


def test_the_slow_peer_is_blamed_although_the_registry_sent_most_of_the_layer(lab):
    holder, node = lab.nodes
    kubelet.enable_cri(lab.nodes)
    lab.start_nodes()
    name = lab.registry.push(images.image(16500, [16 * images.MIB]), "team/app", "v1")
    assert kubelet.pull(holder, name).image_id
    node.wait_holders(name, holder.name)
    # On a slower link, the queue would delay gossip by seconds, and the node would leave the peer by itself.
    holder.namespace.limit_bandwidth(400, upload=4)

    with kubelet.pulling(node, name) as pulling:
        wait_until(
            lambda: node.pull_record(name).get("seconds", 0) > SLOW_SECONDS,
            what="a slow pull",
            logs=[node.log],
        )
        holder.stop()
        assert kubelet.outcome_of(pulling).image_id
    record = node.wait_pull(name)

    _, printed = node.doctor(name, "--json")  # The check `seeds` may fail, because the only seed has stopped.
    findings = json.loads(printed)["findings"]
    assert record["upstream"] > record["peers"]
    assert [one["image_cause"]["code"] for one in findings if "image_cause" in one] == ["slow-peers"]
