"""A real kubelet that evicts at 20 % free, beside one with no mirror. The tests run in this order."""

import sys

import pytest

from kube import twins
from kube.documents import command
from kube.twins import Group, NodeState, app, install_with_helm, running, wait_for
from lab.process import CommandError

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]

CLUSTER = twins.CLUSTER
DOCTOR = f"PYTHONPATH=plugin {sys.executable} -c 'from kubectl_spegel_gossip.main import main; main()' doctor"


@pytest.fixture(scope="module")
def group(cluster):
    group = Group(cluster, kubelet_flags=["eviction-hard=imagefs.available<20%,nodefs.available<20%"])
    with running(cluster, group):
        install_with_helm(cluster, group)
        yield group


def test_doctor_fails_for_a_node_whose_floor_is_below_the_threshold(cluster, group):
    with pytest.raises(CommandError) as failure:
        cluster.shell(DOCTOR)

    assert f"can cause evictions on {group.ours.node.name}" in failure.value.output
    assert "minFreeSpace to 21%" in failure.value.output


def test_after_the_installer_an_update_causes_no_disk_pressure_and_no_eviction(cluster, group):
    cluster.shell(command("README.md", "scripts/install"))
    # The images take 5 %. Their kept layers would take as much again, which crosses the threshold.
    group.leave_free(29)
    group.run("db:v1", app(3))
    group.run("web:v1", app(1))

    group.update("web:v2", app(1))
    group.wait_sampled()

    assert group.twin.state() == NodeState(
        had_disk_pressure=False,
        pods={"db": "Running", "web": "Running"},
        images={"db:v1", "web:v1", "web:v2"},
    )
    assert group.ours.state() == group.twin.state()
    # The shared base layer has had to give way to a pull, but the mirror still keeps what fits.
    assert group.ours.has_blob(group.images["web:v2"].blobs[-1])


def test_doctor_passes_with_the_installers_floor(cluster, group):
    assert "can cause evictions" not in cluster.shell(DOCTOR)


def test_these_kubelets_do_report_a_disk_below_the_threshold(group):
    group.twin.write_data(group.twin.free() - 19.5)

    wait_for(group.twin, "DiskPressure", group.twin.had_disk_pressure)
