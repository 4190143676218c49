"""Builds whose base images exceed a node's free space, beside a real kubelet and a node with no mirror.

The builds run on the server, which has no mirror, so only the mirror writes to the small disk.
"""

import pytest

from kube import twins
from kube.builds import Jobs, write_values
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kube.twins import ON_MIRROR_NODES, Group, NodeState, app, running, wait_for

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]

CLUSTER = twins.CLUSTER
FLOOR = 16


@pytest.fixture(scope="module")
def group(cluster):
    group = Group(cluster)
    with running(cluster, group):
        chart = Release(cluster, IMAGE).chart(ON_MIRROR_NODES)
        cluster.helm("install", *chart, f"--values={write_values(cluster)}", "--create-namespace")
        Release(cluster, IMAGE).wait_rolled_out(NAME, 1, namespace=NAMESPACE)
        yield group


def test_bases_stay_above_the_floor_and_give_way_to_a_pods_image(cluster, group):
    jobs = Jobs(cluster)

    def build(tag, percent):
        image = app(percent)
        cluster.push(image, "library/base", tag)
        jobs.run("buildkit", f"docker.io/library/base:{tag}", cluster.server)
        assert group.ours.free() >= FLOOR
        return image

    group.run("db:v1", app(1))
    group.leave_free(26)

    bases = [build(f"v{number}", 3) for number in range(5)]

    assert [group.ours.has_layers(one) for one in (bases[0], bases[-1])] == [False, True]

    too_large = build("large", 12)

    assert not group.ours.has_layers(too_large)
    assert group.ours.has_layers(bases[-1])

    # Packed and unpacked, this image needs the space that the bases have.
    group.run("web:v1", app(4))
    group.write_data(group.twin.free() - FLOOR - 1)
    wait_for(group.ours, "the bases to go", lambda: not any(map(group.ours.has_layers, bases)))
    group.wait_sampled()

    assert group.twin.state() == NodeState(
        had_disk_pressure=False,
        pods={"db": "Running", "web": "Running"},
        images={"db:v1", "web:v1", "job:v1"},
    )
    assert group.ours.state() == group.twin.state()
