"""Diagnostics see the pulls of a containerd whose entry for the mirror has only the capability `pull`."""

import threading
from contextlib import ExitStack, closing

from lab import images, kubelet
from lab.cluster import HOST
from lab.containerd import BOTH
from lab.front import Front
from lab.images import MIB
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH
NODES = 1


def test_pulls_are_shown_by_digest_and_get_their_tags_when_stored(shared_lab):
    lab, (node,) = shared_lab, shared_lab.nodes
    kubelet.enable_cri(lab.nodes)
    hosts = node.hosts / HOST / "hosts.toml"
    hosts.write_text(hosts.read_text().replace('["pull", "resolve"]', '["pull"]', 1))
    lab.start_nodes()
    pushed = {}
    for number in (1, 2):
        image = images.index_of({"amd64": images.image(18800 + number, [MIB, number * MIB])})
        pushed[lab.registry.push(image, "team/app", f"v{number}")] = image
    sizes = {name: sum(blob.size for blob in image.blobs) for name, image in pushed.items()}
    resumed = threading.Event()

    def stall(request):
        if request.path.rpartition("/")[2] in {image.blobs[-1].digest for image in pushed.values()}:
            resumed.wait()

    def shown():
        rows = ((one["image"], one["tree"][-1]) for one in node.admin("/cluster")["rollouts"])
        return {name: (row["state"], row["total"]) for name, row in rows}

    def explained(name):
        return node.admin("/explain", image=name).get("pull", {})

    with closing(Front(lab.registry)) as front, front.intercepting(stall), ExitStack() as stack:
        stack.callback(resumed.set)
        pulls, running = [], {}
        for name, image in pushed.items():
            pulls.append(stack.enter_context(kubelet.pulling(node, name)))
            running[f"{HOST}/team/app@{image.root.digest}"] = "pulling", sizes[name]
            wait_until(lambda: shown() == running, what=f"the roll-out of {name}", logs=[node.log])
            assert "unfinished" in node.admin("/explain", image=name)
            wait_until(lambda one=name: explained(one)["upstream"] > MIB, what="the first layer's bytes")
        resumed.set()
        assert all(kubelet.outcome_of(pull).image_id for pull in pulls)

    done = {name: ("done", size) for name, size in sizes.items()}
    wait_until(lambda: shown() == done, what="the finished roll-outs", logs=[node.log])
    for name, image in pushed.items():
        wait_until(lambda one=name: explained(one).get("state") == "whole", what=f"the record of {name}")
        assert explained(name)["upstream"] == sizes[name] + sum(one.size for one in image.manifests)
    assert node.metrics()["spegel_gossip_pull_bytes_total"] == sum(sizes.values())
