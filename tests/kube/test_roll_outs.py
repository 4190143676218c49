"""Roll-outs to three nodes that run the mirror, including node and registry failures."""

from kube.objects import daemon_set, pod
from kube.release import Release
from kubelab.archives import program_image
from kubelab.cluster import KubeCluster
from kubelab.programs import program
from lab.images import MIB, Artifact
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER

HERD_MEGABITS = 50.0


IMPORT_ALL = """
import importlib, pkgutil, ssl
import kubernetes.client, kubernetes.config, kubernetes.watch, spegel_gossip
for one in pkgutil.walk_packages(spegel_gossip.__path__, "spegel_gossip."):
    importlib.import_module(one.name)
"""


def app(seed: int, size: int = 4 * MIB) -> Artifact:
    return program_image(program("pause"), layers={seed: size}, note=f"app {seed}")


def test_every_module_can_be_imported_in_the_image(cluster: KubeCluster, release: Release) -> None:
    # No module may depend on the parts of Python and the libraries that the image omits.
    python = ("python3", "-I", "-W", "error::ImportWarning")
    release.execute(cluster.nodes[-1], *python, "-c", IMPORT_ALL)


def test_an_image_that_is_new_to_all_nodes_is_fetched_from_the_registry_once(
    cluster: KubeCluster, release: Release
) -> None:
    image = app(7, 17 * MIB)
    reference = cluster.push(image, "team/herd", "v1")
    # Slow enough that all kubelets request the image before the first download finishes.
    cluster.registry.namespace.limit_bandwidth(HERD_MEGABITS)
    cluster.registry.forget()

    cluster.apply(daemon_set("herd", reference))
    release.wait_rolled_out("herd", len(cluster.nodes))

    requests = cluster.registry.requests()
    release.assert_sent_once(image)
    assert {one.client for one in requests} <= {node.address for node in cluster.nodes}
    cluster.kubectl("delete", "daemonset/herd", "--wait=false")


def test_an_image_that_one_node_has_is_rolled_out_without_the_registry(
    cluster: KubeCluster, release: Release
) -> None:
    first, *others = cluster.nodes
    image = app(1)
    reference = cluster.push(image, "team/rolled-out", "v1")
    cluster.apply(pod("first", reference, node=first.name))
    release.wait_running("first")
    for node in others:
        release.wait_holder(node, reference, first.name)
    release.wait_covered(first, reference)
    cluster.registry.stop()

    cluster.apply(daemon_set("rolled-out", reference))

    release.wait_rolled_out("rolled-out", len(cluster.nodes))
    cluster.kubectl("delete", "daemonset/rolled-out", "pod/first", "--wait=false")


def test_a_pod_without_a_pull_secret_cannot_run_a_private_image_that_the_cluster_holds(
    cluster: KubeCluster, release: Release
) -> None:
    holder, other, _ = cluster.nodes
    reference = cluster.push(app(9, MIB), "team/private", "v1")
    cluster.registry.start(is_private=True)
    cluster.kubectl("create", "namespace", "tenant")
    login = (f"--docker-server={HOST}", f"--docker-username={USER}", f"--docker-password={PASSWORD}")
    cluster.kubectl("create", "secret", "docker-registry", "login", *login)
    owner = pod("owner", reference, node=holder.name)
    owner["spec"]["imagePullSecrets"] = [{"name": "login"}]
    cluster.apply(owner)
    release.wait_running("owner")
    release.wait_holder(other, reference, holder.name)

    for node in (holder, other):
        tenant = pod(node.name, reference, node=node.name)
        tenant["metadata"]["namespace"] = "tenant"
        tenant["spec"]["containers"][0]["imagePullPolicy"] = "Always"
        cluster.apply(tenant)

    def outcomes() -> list[str]:
        events = cluster.get("events", "-n", "tenant")["items"]
        by_pod = {
            one["involvedObject"]["name"]: one["message"]
            for one in events
            if one["reason"] == "Pulled" or "ErrImagePull" in one["message"]
        }
        return list(by_pod.values())

    wait_until(lambda: len(outcomes()) == 2, what="both pulls to end")
    assert outcomes() == ["Error: ErrImagePull"] * 2
    cluster.kubectl("delete", "pods", "--all", "-n", "tenant", "--wait=false")
    cluster.kubectl("delete", "pod/owner", "--wait=false")


def test_pulls_continue_while_kubernetes_is_stopped_on_the_server(
    cluster: KubeCluster, release: Release
) -> None:
    server, *others = cluster.nodes
    reference = cluster.push(app(3), "team/stopped", "v1")
    server.pull(reference)
    for node in others:
        release.wait_holder(node, reference, server.name)
    release.wait_covered(server, reference)
    cluster.registry.stop()

    # This stops both the API server and the containerd of the only node that has the image.
    server.stop_kubernetes()
    for node in others:
        node.pull(reference)

    assert release.alive(others[0]) == len(cluster.nodes)
    server.start_kubernetes()
    for node in cluster.nodes:
        cluster.wait_node(node, is_ready=True)
    assert release.restarts() == 0


def test_a_node_keeps_its_content_after_a_power_cut(cluster: KubeCluster, release: Release) -> None:
    cut, *others = cluster.nodes[::-1]
    reference = cluster.push(app(5), "team/power", "v1")
    cut.pull(reference)
    release.wait_holder(others[0], reference, cut.name)

    cut.machine.power_off()
    for node in others:
        release.wait_members(node, len(others))
    cluster.start_nodes([cut])

    # After a quick reboot, Kubernetes still shows the pod as it was before the power cut.
    wait_until(lambda: release.status(cut).get("ready", False), what="the restarted mirror to be ready")
    release.wait_ready(len(cluster.nodes))
    release.wait_holder(others[0], reference, cut.name)
    release.wait_covered(others[0], reference)
    cluster.registry.stop()
    others[0].pull(reference)


def test_uninstall_restores_the_hosts_files_on_every_node(cluster: KubeCluster, release: Release) -> None:
    assert release.changed_nodes() == [node.name for node in cluster.nodes]

    release.uninstall()

    assert release.changed_nodes() == []
    release.wait_gone()
