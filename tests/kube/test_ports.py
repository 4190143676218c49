"""The mirror beside programs that want its port."""

import socket

import pytest

from kube.documents import command
from kube.objects import scheduled_pod
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.programs import program
from kubelab.runtime import PAUSE_IMAGE
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import CommandError, wait_until

pytestmark = pytest.mark.matrix

MOVED_PORT = 21701


def names_port(node, port):
    return any(f"127.0.0.1:{port}".encode() in text for text in node.hosts_files().values())


@pytest.fixture(scope="module")
def installed(cluster):
    """A release that is installed while a job declares the port on the last node."""
    node, release = cluster.nodes[-1], Release(cluster, IMAGE)
    rival = scheduled_pod("rival", PAUSE_IMAGE, labels={"kubernetes.io/hostname": node.name})
    rival["spec"]["hostNetwork"] = True
    rival["spec"]["containers"][0]["ports"] = [{"containerPort": MIRROR_PORT}]
    cluster.registry.start()
    cluster.apply(rival)
    release.wait_running("rival")
    release.install()
    yield release
    cluster.kubectl("delete", "pod/rival", "--ignore-not-found")
    release.uninstall()
    assert release.changed_nodes() == []
    release.wait_gone()


def test_a_pod_that_declares_the_port_is_not_preempted(cluster, release):
    assert cluster.get("pod", "rival")["status"]["phase"] == "Running"


def test_pulls_bypass_a_program_that_took_the_port_and_the_mirror_returns(cluster, release):
    node = cluster.nodes[-1]
    reference = cluster.push(program_image(program("pause"), layers={82: MIB}), "team/taken", "v1")
    release.begin_upgrade(r"nodeSelector.kubernetes\.io/os=none")
    wait_until(lambda: not release.pods(), what="the mirrors to stop")

    # The listener never responds, so a pull that reached it would hang.
    with node.namespace.entered():
        listener = socket.create_server(("127.0.0.1", MIRROR_PORT))
    with listener:
        release.begin_upgrade(r"nodeSelector.kubernetes\.io/os=linux")
        wait_until(lambda: release.restarts() > 0, what="the mirror to find its port taken")
        wait_until(lambda: not names_port(node, MIRROR_PORT), what="the mirror to leave hosts.toml")
        node.pull(reference)

    release.wait_ready(len(cluster.nodes))
    assert names_port(node, MIRROR_PORT)


def test_a_running_cluster_moves_to_other_ports(cluster, release):
    first, second, _ = cluster.nodes
    ports = {"registry": 21600, "router": 21601, "metrics": 21602, "cleanup": 21603}
    reference = cluster.push(program_image(program("pause"), layers={83: MIB}), "team/moved", "v1")
    first.pull(reference)

    release.begin_upgrade(*(f"service.{name}.port={port}" for name, port in ports.items()))
    release.wait_ready(len(cluster.nodes))

    for node in cluster.nodes:
        assert names_port(node, ports["registry"])
        assert not names_port(node, MIRROR_PORT)
        assert not node.reaches("127.0.0.1", MIRROR_PORT)
    release.wait_holder(second, reference, first.name)
    second.pull(reference)
    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {first.address}


def test_the_installer_stops_at_the_first_node_while_the_new_peer_port_is_closed(cluster, release):
    install = f"{command('README.md', 'scripts/install')} --set service.router.port={MOVED_PORT}"
    before = {name: pod["metadata"]["uid"] for name, pod in release.pods().items()}

    for protocol in ("tcp", "udp"):
        for node in cluster.nodes:
            node.namespace.close_port(MOVED_PORT, protocol)
        try:
            with pytest.raises(CommandError, match=rf"port {MOVED_PORT} is closed \({protocol.upper()} "):
                cluster.shell(install)
        finally:
            for node in cluster.nodes:
                node.namespace.heal()
        assert sum(pod["metadata"]["uid"] != before[name] for name, pod in release.pods().items()) == 1
    cluster.shell(install)

    assert all(pod["metadata"]["uid"] != before[name] for name, pod in release.pods().items())
    assert (
        cluster.get("daemonset", NAME, "-n", NAMESPACE)["spec"]["updateStrategy"]["type"] == "RollingUpdate"
    )
