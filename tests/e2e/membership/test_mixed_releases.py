"""Mirrors of this release and of the previous one form one cluster. tests/kube/test_upgrade.py adds Helm."""

from itertools import count

import pytest

from lab import images, kubelet
from lab.built import previous_mirror
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.warming import ROOMY, wait_idle, wait_warm
from spegel_gossip.version import __version__

IS_STOCK = True

_seeds = count(1)


def run_releases(lab, *flags, new, kills=False):
    """Run this release on the nodes named in `new`, and the previous one on the others. State is kept."""
    previous = previous_mirror()
    for node in lab.nodes:
        is_new = node.name in new
        if node.is_ready():
            if is_new == runs_this_release(node):
                continue
            if kills:
                node.kill()
            else:
                assert node.stop() == 0
        node.start(*flags, seeds=[one.address for one in lab.nodes], environment={} if is_new else previous)
    for node in lab.nodes:
        node.wait_ready()
    for node in lab.nodes:
        wait_until(lambda one=node: live_members(one) == own_records(lab), what=f"{node.name} to see all")
        assert runs_this_release(node) == (node.name in new)
        entries = "".join(file.read_text() for file in node.hosts.glob("*/hosts.toml"))
        assert f"127.0.0.1:{MIRROR_PORT}" in entries


def live_members(node):
    return {
        one["name"]: one["addresses"] for one in node.admin("/members")["members"] if one["state"] == "alive"
    }


def own_records(lab):
    return {node.name: live_members(node)[node.name] for node in lab.nodes}


def runs_this_release(node):
    return node.admin("/status")["version"] == __version__


def pull_new_image(lab, node):
    seed = next(_seeds)
    reference = f"registry.lab/team/app-{seed}:v1"
    lab.registry.push(images.image(seed, [0, 5 * images.MIB]), f"team/app-{seed}", "v1")
    assert kubelet.pull(node, reference).error == ""
    return reference


def assert_pulls_from_peer(lab, node, reference, holder):
    node.wait_holders(reference, holder.name)
    lab.registry.forget()
    assert kubelet.pull(node, reference).error == ""
    assert [one for one in lab.registry.requests() if one.is_blob] == []


def test_images_and_declarations_cross_between_releases_in_an_upgrade_and_a_rollback(lab):
    a, b, c = lab.nodes
    run_releases(lab, new=[])
    before = pull_new_image(lab, a)

    run_releases(lab, new=["b"])
    assert_pulls_from_peer(lab, b, before, holder=a)
    during = pull_new_image(lab, b)
    assert_pulls_from_peer(lab, c, during, holder=b)
    for asked, command in ((a, "pause"), (b, "resume")):
        assert "3 of 3 members acknowledged" in asked.cli(command)

    assert b.cli_json("outage", "start", "registry.lab/team")["unreachable"] == []
    assert [one["registry"] for one in c.admin("/outages")["outages"]] == ["registry.lab/team"]

    run_releases(lab, new=["a", "b"], kills=True)
    run_releases(lab, new=["a"], kills=True)
    assert [one["registry"] for one in a.admin("/outages")["outages"]] == ["registry.lab/team"]
    a.cli("outage", "stop", "registry.lab/team")
    assert_pulls_from_peer(lab, a, during, holder=b)
    c.wait_holders(before, "a", "b")
    a.wait_covered(before)
    lab.registry.stop()
    assert kubelet.pull(c, before).error == ""


def test_layers_are_limited_to_their_repository_during_the_upgrade(lab):
    a, b, c = lab.nodes
    run_releases(lab, new=[])
    run_releases(lab, new=["b"])

    for holder, reader in ((a, b), (b, c)):
        reference = pull_new_image(lab, holder)
        reader.wait_holders(reference, holder.name)
        root = reader.admin("/holders", key=reference)["digest"]
        reader.wait_holders(f"{reference.removesuffix(':v1')}@{root}", holder.name)

        assert reader.holders(f"registry.lab/other/app@{root}") == []


@pytest.mark.matrix
@pytest.mark.parametrize("new", ["a", "b", "ab", "bc"])
def test_nodes_of_both_releases_warm_from_either(lab, new):
    first, *others = lab.nodes
    for node in lab.nodes:
        node.end()
    for upgraded in ("", new):
        run_releases(lab, f"--warm=team/warm-{new}$", ROOMY, new=upgraded)
    for node in others:
        wait_idle(node)
    image = images.image(100 + next(_seeds), [0, 5 * images.MIB])
    reference = lab.registry.push(image, f"team/warm-{new}")

    assert kubelet.pull(first, reference).error == ""

    for node in others:
        wait_warm(node, image)
    assert lab.registry.blob_bytes(image) == sum(blob.size for blob in image.blobs)
