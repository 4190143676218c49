"""The pod network without a policy, where portmap serves the hostPort and pods have routed addresses."""

import pytest

from kube.policies import SCRAPE, ClientPod, installed_with
from lab.node import MIRROR_PORT
from lab.process import CommandError

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("bridge")]

CLUSTER = {"nodes": 1}


def test_the_mirror_serves_its_node_but_no_pod_and_no_other_machine(cluster):
    (node,) = cluster.nodes
    with installed_with(cluster, {"hostNetwork": False}) as release:
        mirror = release.pods()[node.name]["status"]["podIP"]
        neighbour = ClientPod(cluster, "ordinary")

        assert node.namespace.get("127.0.0.1", MIRROR_PORT, "/v2/")[0] == 200
        assert "containerd asks the mirror" in release.command(node, "doctor", "--pull", "--json")
        with pytest.raises(ConnectionResetError):
            cluster.workstation.get(mirror, MIRROR_PORT, "/v2/")
        with pytest.raises(CommandError, match="closed connection without response"):
            neighbour.run(SCRAPE, f"http://{mirror}:{MIRROR_PORT}/v2/")
        cluster.kubectl("delete", "namespace", "ordinary")
