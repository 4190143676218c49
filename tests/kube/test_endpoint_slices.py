"""A release that discovers its members through EndpointSlices alone, with cluster DNS stopped."""

from kube.objects import pod
from kube.release import Release
from kubelab.archives import program_image
from kubelab.cluster import KubeCluster
from kubelab.node import API_PORT
from kubelab.programs import program

CLUSTER = {"containerd": "debian"}
VALUES = ("discovery.kind=kubernetes", "zoneFromNode=true")
HAS_DNS = False


def test_every_node_finds_the_others_by_their_endpoint_slices(cluster: KubeCluster, release: Release) -> None:
    # The fixture has already waited until all nodes are ready and have discovered each other.
    assert sorted(release.pods()) == [node.name for node in cluster.nodes]
    assert not cluster.nodes[0].reaches(cluster.dns.address, 53)
    assert release.restarts() == 0


def test_a_new_node_starts_its_first_pod_while_the_others_cannot_reach_the_api_server(
    cluster: KubeCluster, release: Release
) -> None:
    holder, *others = cluster.nodes
    reference = cluster.push(program_image(program("pause"), note="partly"), "team/partly", "v1")
    holder.pull(reference)
    for node in others:
        node.namespace.black_hole(address=cluster.server.address, port=API_PORT)

    (new,) = cluster.add_nodes()
    for node in cluster.nodes:
        release.wait_members(node, len(cluster.nodes))
    release.wait_holder(new, reference, holder.name)
    cluster.registry.stop()
    cluster.apply(pod("partly", reference, node=new.name))

    release.wait_running("partly")
    cluster.kubectl("delete", "pod/partly", "--wait=false")
    for node in others:
        node.namespace.heal()
    for node in others:
        cluster.wait_node(node, is_ready=True)


def test_uninstalling_without_helm_restores_the_hosts_files(cluster: KubeCluster, release: Release) -> None:
    assert release.changed_nodes() == [node.name for node in cluster.nodes]
    # The uninstall Job finds the cleanup pods through DNS.
    cluster.dns.start(cluster.server.kubeconfig())

    release.leave_without_helm()

    assert release.changed_nodes() == []
