"""What `doctor --cluster` says while a node comes, fails and is deleted."""

import pytest

from kube.release import ROLLED_OUT_TIMEOUT
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import wait_until

pytestmark = pytest.mark.matrix

VALUES = ("nodeSelector.mirror=on",)


@pytest.fixture(scope="module", autouse=True)
def labelled(cluster):
    cluster.kubectl("label", "nodes", "--all", "mirror=on")
    yield
    cluster.kubectl("label", "nodes", "--all", "mirror-")


def test_early_pulls_and_a_dead_node_are_reported_and_a_deleted_node_is_not(cluster, release):
    def wait_problems(*expected):
        def is_reported():
            found = release.health(cluster.server)["findings"]
            relevant = (
                one for one in found if one["check"] in {"new-nodes", "members", "joined", "responding"}
            )
            return tuple((one["check"], one["about"] or one["nodes"]) for one in relevant) == expected

        wait_until(is_reported, what=f"the problems {expected}", timeout=2 * ROLLED_OUT_TIMEOUT)

    assert "new-nodes" not in {one["check"] for one in release.health(cluster.server)["checks"]}
    reference = cluster.push(program_image(program("pause"), layers={91: 100 * MIB}), "team/early-pull", "v1")
    (new,) = cluster.add_nodes()
    new.pull(reference)
    cluster.kubectl("label", "node", new.name, "mirror=on")
    wait_problems(("new-nodes", [new.name]))

    new.machine.power_off()
    wait_problems(("members", [new.name]))

    cluster.remove_node(new)
    wait_problems()
    assert release.health(cluster.server)["nodes"] == len(cluster.nodes)
