"""`doctor --cluster`, `images` and roll-outs on real containerds."""

import pytest

from e2e import herds
from e2e.herds import Herd, Links
from lab import images
from lab.cluster import Lab
from lab.containerd import ANY
from lab.node import PEER_PORT
from lab.process import wait_until

CONTAINERD_VERSIONS = ANY


def test_a_roll_out_is_named_while_it_runs_and_its_copies_are_listed(running_lab: Lab) -> None:
    a, b, observer = running_lab.nodes
    for node in running_lab.nodes:
        node.wait_settled()  # while their rings differ, both nodes may use the registry
    image = images.image(3501, [8 * images.MIB] * 2)
    size = sum(blob.size for blob in image.blobs)
    reference = running_lab.registry.push(image, "view/app", "v1")
    herds.limit(running_lab, Links(registry=16.0))

    def rollouts():
        return [one for one in observer.admin("/cluster")["rollouts"] if one["image"] == reference]

    def has_active_peer_link():
        links = [link for one in rollouts() for row in one["tree"] for link in row["links"]]
        return any(link["active"] and link["rate"] and link["source"] for link in links)

    with Herd(running_lab, image, reference) as herd:
        herd.begin(a, b)
        wait_until(has_active_peer_link, what="the roll-out to appear")
        herd.wait_ended()
    herds.lift(running_lab)
    wait_until(lambda: rollouts()[0]["done"] == 2, what="the roll-out to finish")

    (rollout,) = rollouts()
    assert {row["name"]: row["received"] for row in rollout["tree"]} == {"": 0, "a": size, "b": size}
    assert abs(rollout["peers"] - observer.admin("/cluster")["peers"]) < size / 4
    wait_until(
        lambda: [one["holders"] for one in observer.cli_json("images", "view/app")["images"]] == [["a", "b"]],
        what="both copies to be listed",
    )
    (listed,) = observer.admin("/cluster/images", pattern="view/app")["images"]
    assert (listed["name"], listed["size"], listed["platforms"]) == (reference, size, {"linux/amd64": 2})
    observer.wait_holders(reference, "a", "b")
    assert observer.cli("holders", reference).count("16.8 MB") == 2


def test_a_roll_out_and_a_holder_belong_to_a_digest(running_lab: Lab) -> None:
    a, b, c = running_lab.nodes
    old, new = images.image(3505), images.image(3506)
    reference = running_lab.registry.push(old, "view/moved", "latest")
    for node in running_lab.nodes:
        node.containerd.fetch(reference)
        a.wait_holders(reference, node.name)
    running_lab.registry.push(new, "view/moved", "latest")

    c.containerd.fetch(reference)

    def shown():
        rollouts = (one for one in a.admin("/cluster")["rollouts"] if one["image"] == reference)
        return [(one["digest"], one["done"], one["nodes"]) for one in rollouts]

    wait_until(lambda: shown() == [(new.root.digest, 1, 1), (old.root.digest, 3, 3)], what="two roll-outs")
    wait_until(lambda: a.holders(reference) == b.holders(reference) == ["c"], what="only c to hold the tag")
    short = new.root.digest.removeprefix("sha256:")[:12]
    assert a.holders(f"sha256:{short}") == ["c"]
    assert a.cli_json("holders", short)["key"] == new.root.digest


@pytest.mark.matrix
def test_only_a_node_behind_a_slow_link_is_marked(running_lab: Lab) -> None:
    a, _, c = running_lab.nodes
    reference = running_lab.registry.push(images.image(3503, [8 * images.MIB] * 2), "view/slow", "v1")
    c.namespace.limit_bandwidth(8)
    for node in running_lab.nodes:
        node.containerd.fetch(reference)
        a.wait_holders(reference, node.name)
    c.namespace.lift_bandwidth_limit()

    def marked():
        rows = [row for one in a.admin("/cluster")["rollouts"] for row in one["tree"]]
        return [row["name"] for row in rows if row["slow"]]

    wait_until(lambda: marked() == ["c"], what="node c to be marked", logs=[c.log])


def test_a_healthy_node_reports_the_faults_of_the_others(running_lab: Lab) -> None:
    a, b, c = running_lab.nodes
    assert "3 of 3 members checked" in a.cli("doctor", "--cluster")

    b.containerd.stop()
    c.namespace.reset_port(PEER_PORT)

    def failing():
        findings = a.admin("/cluster/findings")["findings"]
        return {(one["check"], *one["nodes"]) for one in findings}

    wait_until(lambda: failing() >= {("containerd", "b"), ("responding", "c")}, what="both faults")
