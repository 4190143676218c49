"""A pull into a snapshotter that does its work before containerd lists the snapshot."""

import threading
from contextlib import closing

import grpc
import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.containerd_proxy import ContainerdProxy
from lab.process import wait_until

pytestmark = pytest.mark.matrix

CONTAINERD_VERSIONS = BOTH
NODES = 1


@pytest.fixture
def snapshotter(shared_lab):
    """CRI's snapshotter. It sets `began` when it gets a layer, and fails that layer once `ends` is set."""
    (node,) = shared_lab.nodes
    containerd, address = node.containerd, node.containerd.socket.with_name("remote.sock")
    began, ends = threading.Event(), threading.Event()

    def serve(method, _requests, context):
        if method.endswith("/Prepare"):
            began.set()
            ends.wait()
        context.abort(grpc.StatusCode.UNIMPLEMENTED, "this snapshotter stores nothing")

    is_new = containerd.build.is_at_least(2, 0)
    table = '"io.containerd.cri.v1.images"' if is_new else '"io.containerd.grpc.v1.cri".containerd'
    containerd.more_config = (
        f'[proxy_plugins.remote]\n  type = "snapshot"\n  address = "{address}"\n'
        f'[plugins.{table}]\n  snapshotter = "remote"\n  disable_snapshot_annotations = false\n'
    )
    with closing(ContainerdProxy(address, containerd.socket, serve)):
        kubelet.enable_cri([node])
        shared_lab.start_nodes()
        yield began, ends
        ends.set()


def test_the_pull_is_running_until_the_snapshotter_fails(shared_lab, snapshotter):
    (node,), (began, ends) = shared_lab.nodes, snapshotter
    name = shared_lab.registry.push(images.image(16550), "team/lazy", "v1")

    def state():
        return node.pull_record(name).get("state")

    with kubelet.pulling(node, name) as pulling:
        wait_until(began.is_set, what="the snapshotter to get a layer", logs=[node.containerd.log])
        wait_until(lambda: state() in {"unpacking", "failed"}, what="the config to be stored")

        assert (state(), node.pull_record(name)["silent"]) == ("unpacking", True)
        assert "unpack-failed" not in str(node.cli_json("doctor", name))
        ends.set()
        assert kubelet.outcome_of(pulling).error

    node.containerd.collect_garbage()
    wait_until(lambda: state() == "failed", what="the failure to show", logs=[node.log])
