from pathlib import Path

import pytest

from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address
from spegel_gossip.util import node_files


@pytest.fixture(autouse=True)
def _pod(monkeypatch):
    mounts = frozenset(map(Path, ["/etc/containerd/certs.d", "/host/etc/containerd", "/host/etc/ssl/certs"]))
    monkeypatch.setattr(node_files, "_mount_points", lambda: mounts)


@pytest.mark.parametrize(
    ("path", "visible"),
    [
        ("/etc/containerd/certs.d/absent", Path("/etc/containerd/certs.d/absent")),
        ("/etc/containerd/ca.pem", Path("/host/etc/containerd/ca.pem")),
        ("/etc/passwd", None),
    ],
)
def test_a_pod_sees_the_nodes_files_only_through_its_mounts(path, visible):
    assert node_files.locate(Path(path)) == visible


def test_probes_use_the_nodes_ca_bundle_even_without_its_resolver(tmp_path):
    path = PullPath(hosts_dirs=[], mirror=Address("127.0.0.1", 21500), containerd_address=tmp_path / "none")

    assert path.view("registry.test").root == node_files.NODE_ROOT
