"""The README's commands, run as written from a machine outside the cluster."""

import time

import pytest

from kube.documents import code_block, command
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import CommandError, Process, wait_until
from spegel_gossip.diagnostics.cluster.view import DEPARTURE_GRACE

PEER_PORT, STATUS_PORT = 21501, 21502


@pytest.fixture(scope="module")
def installed(cluster):
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    cluster.registry.start()
    output = cluster.shell(command("README.md", "scripts/install"))
    assert "3 of 3 members checked" in output
    yield release
    cluster.shell(code_block("docs/tasks/uninstall.md", "helm uninstall"))
    assert release.changed_nodes() == []
    release.wait_gone()


def test_after_one_command_a_second_pull_costs_the_registry_no_blob(cluster, release):
    first, second, _ = cluster.nodes
    image = program_image(program("pause"), layers={80: MIB})
    reference = cluster.push(image, "team/quick", "v1")
    first.pull(reference)
    release.wait_holder(second, reference, first.name)

    second.pull(reference)

    assert {one.client for one in cluster.registry.requests() if one.is_blob} == {first.address}


def test_no_rollback_leads_to_the_trial_on_one_node(cluster, release):
    with pytest.raises(CommandError, match="has no 1 version"):
        cluster.helm("rollback", NAME, "1", "-n", NAMESPACE)


def test_doctor_checks_every_node(cluster, release):
    assert "3 of 3 members checked" in cluster.shell(
        command("docs/reference/commands.md", "doctor --cluster")
    )


def test_port_forwarding_gives_the_metrics_but_not_the_status_page(cluster, release, request):
    log = cluster.directory / "port-forward.log"
    forwarding = f"exec kubectl --namespace spegel-gossip port-forward daemonset/spegel-gossip {STATUS_PORT}"
    forward = Process(cluster.shell_argv(forwarding), log=log)
    request.addfinalizer(forward.stop)
    wait_until(lambda: "Forwarding from" in log.read_text(), what="kubectl to listen", logs=[log])

    status, page = cluster.workstation.get("127.0.0.1", STATUS_PORT, "/")

    assert (status, b"dashboard" in page) == (403, True)
    assert cluster.workstation.get("127.0.0.1", STATUS_PORT, "/metrics")[0] == 200


@pytest.mark.matrix
def test_running_the_installer_again_keeps_the_values_and_the_pods(cluster, release):
    install = command("README.md", "scripts/install")
    pods = {one["metadata"]["uid"] for one in release.pods().values()}

    cluster.shell(f"{install} --set revisionHistoryLimit=3")
    cluster.shell(install)

    assert cluster.get("daemonset", NAME, "-n", NAMESPACE)["spec"]["revisionHistoryLimit"] == 3
    assert {one["metadata"]["uid"] for one in release.pods().values()} == pods


def failing_helm_test(cluster):
    """Return the output of `helm test`, which must fail."""
    try:
        with pytest.raises(CommandError) as error:
            cluster.shell(command("docs/install/helm.md", "helm test"))
    finally:
        cluster.kubectl("delete", "pod", f"{NAME}-test", "-n", NAMESPACE)
    return error.value.output


@pytest.mark.matrix
def test_helm_test_fails_for_a_node_that_never_joined(cluster, release, request):
    # The taint keeps the test pod away, so that a member reports. The mirror tolerates it.
    (new,) = cluster.prepare_nodes(taints=["lab=new:NoSchedule"])
    request.addfinalizer(lambda: cluster.remove_node(new))
    new.namespace.black_hole(port=PEER_PORT)
    cluster.start_nodes([new])
    release.wait_rolled_out(NAME, len(cluster.nodes), namespace=NAMESPACE)

    output = failing_helm_test(cluster)

    assert "#joined" in output
    assert new.address in output
    assert "stopped responding" not in output


@pytest.mark.matrix
def test_helm_test_fails_for_a_node_that_is_cut_off(cluster, release):
    first, second, isolated = cluster.nodes
    for protocol in ("tcp", "udp"):
        isolated.namespace.close_port(PEER_PORT, protocol)
    isolated.namespace.black_hole(port=PEER_PORT)
    release.wait_members(first, 2)
    release.wait_members(second, 2)
    release.wait_members(isolated, 1)
    # Until then, a suspected or dead node may have been scaled down.
    time.sleep(DEPARTURE_GRACE + 20)  # noqa: TID251

    output = failing_helm_test(cluster)

    # The test pod may ask a mirror on either side of the cut.
    assert "#members" in output or "#responding" in output
