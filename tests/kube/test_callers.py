"""Real pods in the host network, beside a mirror with the chart's default values."""

import json

from kube.policies import ClientPod, push
from lab.node import MIRROR_PORT, STATUS_PORT
from lab.process import BASE_PYTHON, wait_until
from lab.registry import HOST

FETCH = """
import http.client, json, sys
connection = http.client.HTTPConnection(sys.argv[1], sys.argv[2])
connection.request("GET", sys.argv[3])
response = connection.getresponse()
print(json.dumps([response.status, response.read().decode("latin-1")]))
"""


def test_a_pod_is_keyless_and_no_client_gets_names_from_the_status_port(cluster, release):
    node, holder, _ = cluster.nodes
    image, reference = push(cluster, 1000)
    holder.pull(reference)
    release.wait_holder(node, reference, holder.name)
    repository = reference.removeprefix(f"{HOST}/").removesuffix(":v1")
    layer = f"blobs/{image.blobs[-1].digest}?ns={HOST}"
    public = "127.0.0.1", str(MIRROR_PORT), f"/v2/{repository}/{layer}"
    pod = ClientPod(cluster, "keyless", has_host_network=True)
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")

    def gets_layer():
        # Probes lack the registry's CA, so only the image is known to be public, and not its repository.
        pod.run(FETCH, *public[:2], f"/v2/{repository}/manifests/{image.root.digest}?ns={HOST}")
        return json.loads(pod.run(FETCH, *public))[0] == 200

    wait_until(gets_layer, what="a pod to get a public layer")
    status, body = json.loads(pod.run(FETCH, "127.0.0.1", str(MIRROR_PORT), f"/v2/unknown/app/{layer}"))
    assert (status, "gets only public images" in body) == (404, True)
    status, body = json.loads(node.machine.run(*as_nobody, BASE_PYTHON, "-c", FETCH, *public))
    assert (status, "comes from a user other than root:" in body) == (403, True)
    for address in ("127.0.0.1", node.address, holder.address):
        page = address, str(STATUS_PORT), "/api/cluster-images.json"
        assert json.loads(pod.run(FETCH, *page))[0] == 403
        assert json.loads(node.machine.run(BASE_PYTHON, "-c", FETCH, *page))[0] == 403
    assert json.loads(pod.run(FETCH, holder.address, str(STATUS_PORT), "/metrics"))[0] == 200
    assert {one["level"] for one in release.status(node)["findings"] if one["check"] == "access"} <= {"ok"}
    cluster.kubectl("delete", "namespace", "keyless")
