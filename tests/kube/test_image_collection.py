"""Real kubelets with default thresholds and a mirror with default values, each beside a node with no mirror.

A kubelet looks for images to remove every five minutes. So each case has its own nodes, and all share a pass.
"""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from kube import twins
from kube.twins import Group, NodeState, app, begin_collection, install_with_helm, running
from kubelab.archives import files_image, libraries
from kubelab.programs import program

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1800)]

CLUSTER = twins.CLUSTER
IN_THE_BAND = 15.75
"""The free space at which a kubelet removes images but evicts no pod, and which the soft floor allows."""

NOBODY = 65534
BOTH_RUNNING = {"db": "Running", "web": "Running"}


def update_to_a_quarter_free(group):
    group.leave_free(37)
    group.run("db:v1", app(1))
    group.run("web:v1", app(1))
    group.update("web:v2", app(4))


def prepare_for_writing(group):
    fallocate = program("fallocate")
    group.pull("tools:v1", files_image({Path("/fallocate"): fallocate} | libraries(fallocate)))
    update_to_a_quarter_free(group)


def prepare_an_import(group):
    group.import_image("imported:v1", app(1))
    update_to_a_quarter_free(group)


def prepare_the_band(group, *, is_pinned):
    """Data grows until only the kept layers put the node into the band."""
    group.leave_free(40)
    group.import_image("imported:v1", app(1), is_pinned=is_pinned)
    group.pull("unused:v1", app(1))
    group.run("db:v1", app(2))
    group.run("web:v1", app(1))
    assert group.ours.has_layers(group.images["db:v1"])
    group.write_data(group.ours.free() - IN_THE_BAND)


@pytest.fixture(scope="module")
def cases(cluster):
    writing, imported, band = Group(cluster), Group(cluster), Group(cluster)
    pinned = Group(cluster, has_twin=False)
    groups = writing, imported, band, pinned
    with running(cluster, *groups):
        install_with_helm(cluster, *groups)
        with ThreadPoolExecutor() as pool:
            for preparation in (
                pool.submit(prepare_for_writing, writing),
                pool.submit(prepare_an_import, imported),
                pool.submit(prepare_the_band, band, is_pinned=False),
                pool.submit(prepare_the_band, pinned, is_pinned=True),
            ):
                preparation.result()
        wait_collected = begin_collection(*groups)
        yield SimpleNamespace(
            writing=writing, imported=imported, band=band, pinned=pinned, wait_collected=wait_collected
        )


def test_a_pod_can_preallocate_16_percent_of_a_disk_with_a_quarter_free(cases):
    group = cases.writing
    allocate = {
        "name": "allocate",
        "image": group.reference("tools:v1"),
        "command": ["/fallocate", "-l", str(group.twin.size_of(16)), "/data/file"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    # Afterwards the nodes may differ, because a kubelet can measure before the kept layers have given way.
    group.wait_sampled()
    assert group.ours.state() == group.twin.state()

    group.start_pod(
        "writer",
        allocate["image"],
        containers=[allocate],
        volumes=[{"name": "data", "emptyDir": {}}],
        securityContext={"runAsUser": NOBODY},  # root could also use the blocks that ext4 reserves
        restartPolicy="Never",
    )

    assert group.twin.exit_status("writer") == 0
    assert group.ours.exit_status("writer") == 0


def test_an_imported_image_survives_an_update_on_a_disk_with_a_quarter_free(cases):
    group = cases.imported

    cases.wait_collected()

    assert group.twin.state() == NodeState(
        had_disk_pressure=False, pods=BOTH_RUNNING, images={"imported:v1", "db:v1", "web:v1", "web:v2"}
    )
    assert group.ours.state() == group.twin.state()
    assert group.ours.has_layers(group.images["web:v2"])


def test_kept_layers_give_way_before_the_kubelet_would_remove_an_imported_image(cases):
    group = cases.band

    cases.wait_collected()

    assert group.twin.state() == NodeState(
        had_disk_pressure=False, pods=BOTH_RUNNING, images={"imported:v1", "unused:v1", "db:v1", "web:v1"}
    )
    assert group.ours.state() == group.twin.state()


def test_with_the_imported_image_pinned_an_unused_image_goes_and_layers_in_use_stay(cases):
    group = cases.pinned

    cases.wait_collected()

    assert group.ours.state() == NodeState(
        had_disk_pressure=False, pods=BOTH_RUNNING, images={"imported:v1", "db:v1", "web:v1"}
    )
    assert group.ours.has_layers(group.images["db:v1"])
    assert group.ours.has_layers(group.images["web:v1"])
