"""Real pods in the host network, beside a mirror with the chart's default values."""

import json

from kube.policies import PYTHON, ClientPod, push
from lab.node import MIRROR_PORT, STATUS_PORT
from lab.process import BASE_PYTHON
from lab.registry import HOST

FETCH = """
import http.client, json, sys
connection = http.client.HTTPConnection(sys.argv[1], sys.argv[2])
connection.request("GET", sys.argv[3])
response = connection.getresponse()
print(json.dumps([response.status, response.read().decode("latin-1")]))
"""


def test_only_root_on_the_node_and_the_mirrors_container_get_images_and_their_names(cluster, release):
    node, holder, _ = cluster.nodes
    image, reference = push(cluster, 1000)
    holder.pull(reference)
    release.wait_holder(node, reference, holder.name)
    repository = reference.removeprefix(f"{HOST}/").removesuffix(":v1")
    closed = [
        ("127.0.0.1", str(MIRROR_PORT), f"/v2/{repository}/manifests/v1?ns={HOST}"),
        ("127.0.0.1", str(MIRROR_PORT), f"/v2/{repository}/blobs/{image.blobs[-1].digest}?ns={HOST}"),
        ("127.0.0.1", str(STATUS_PORT), "/api/cluster-images.json"),
        (node.address, str(STATUS_PORT), "/api/cluster-images.json"),
    ]
    pod = ClientPod(cluster, "tenant", has_host_network=True)
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")

    for target in closed:
        assert json.loads(node.machine.run(BASE_PYTHON, "-c", FETCH, *target))[0] == 200
        assert json.loads(release.execute(node, PYTHON, "-c", FETCH, *target))[0] == 200
        status, body = json.loads(pod.run(FETCH, *target))
        assert (status, "comes from a pod:" in body) == (403, True)
        status, body = json.loads(node.machine.run(*as_nobody, BASE_PYTHON, "-c", FETCH, *target))
        assert (status, "comes from a user other than root:" in body) == (403, True)
    assert json.loads(pod.run(FETCH, holder.address, str(STATUS_PORT), "/api/status.json"))[0] == 403
    assert json.loads(pod.run(FETCH, holder.address, str(STATUS_PORT), "/metrics"))[0] == 200
    assert {one["level"] for one in release.status(node)["findings"] if one["check"] == "access"} <= {"ok"}
    cluster.kubectl("delete", "namespace", "tenant")
