"""The roll-outs of a real containerd that pulls several tags of one repository at once."""

import random
import threading
from contextlib import ExitStack, closing

import pytest

from lab import images, kubelet
from lab.containerd import BOTH
from lab.front import Front
from lab.images import MIB
from lab.process import wait_until

pytestmark = pytest.mark.matrix

CONTAINERD_VERSIONS = BOTH
NODES = 1


@pytest.fixture(scope="module")
def node(shared_lab):
    kubelet.enable_cri(shared_lab.nodes)
    shared_lab.start_nodes()
    return shared_lab.nodes[0]


def rows_shown(node, repository):
    rollouts = (
        one for one in node.admin("/cluster", rollouts="99")["rollouts"] if repository in one["image"]
    )
    return {name: one["tree"][-1] for one in rollouts for name in one["names"]}


def sizes_shown(node, repository):
    return {name: row["total"] for name, row in rows_shown(node, repository).items() if row["total_known"]}


@pytest.mark.parametrize("is_staggered", [False, True], ids=["at once", "one after another"])
def test_each_roll_out_has_the_name_and_the_size_of_its_own_image(shared_lab, node, is_staggered):
    repository, sizes, last_layers, tags = f"team/at-once-{is_staggered:d}", {}, {}, {}
    for number in (1, 2, 3):
        image = images.image(16500 + 10 * is_staggered + number, [MIB, number * MIB])
        index = images.index_of({"amd64": image})
        name = shared_lab.registry.push(index, repository, f"v{number}")
        sizes[name], last_layers[name] = sum(blob.size for blob in image.blobs), image.blobs[-1].digest
        tags[f"{name.rpartition(':')[0]}@{index.root.digest}"] = name
    resumed, waiting = threading.Event(), set()

    def stall(request):
        if (digest := request.path.rpartition("/")[2]) in last_layers.values():
            waiting.add(digest)
            resumed.wait()

    with closing(Front(shared_lab.registry)) as front, front.intercepting(stall), ExitStack() as stack:
        stack.callback(resumed.set)
        pulls = []
        for name in sizes:
            pulls.append(stack.enter_context(kubelet.pulling(node, name)))
            if is_staggered:
                wait_until(lambda one=name: one in sizes_shown(node, repository), what=f"{name} to be shown")
        wait_until(lambda: len(waiting) == len(sizes), what="all pulls to wait for their last layers")
        wait_until(
            lambda: sorted(sizes_shown(node, repository).values()) == sorted(sizes.values()),
            what="the three running roll-outs",
        )
        for name, size in sizes_shown(node, repository).items():
            assert size == sizes[name if is_staggered else tags.get(name, name)]
        resumed.set()
        assert all(kubelet.outcome_of(pull).image_id for pull in pulls)

    wait_until(lambda: sizes_shown(node, repository) == sizes, what="the three finished roll-outs")


@pytest.mark.parametrize("is_staggered", [False, True], ids=["at once", "one after another"])
@pytest.mark.parametrize("common", ["digest", "base"])
def test_tags_with_common_layers_each_appear_and_are_done_when_stored(shared_lab, node, common, is_staggered):
    repository = f"team/{common}-{is_staggered:d}"
    rng = random.Random(repository)
    base = images.layer(rng, 2 * MIB)
    pair = [images.image_of([base, images.layer(rng, MIB)], repository, "amd64") for _ in range(2)]
    tags = {"v1": pair[0], "v2": pair[common == "base"]}
    sizes = {
        shared_lab.registry.push(image, repository, tag): sum(blob.size for blob in image.blobs)
        for tag, image in tags.items()
    }
    resumed, resolved = threading.Event(), set()

    def stall(request):
        if (last := request.path.rpartition("/")[2]) in tags:
            resolved.add(last)
        elif last == base[0].digest:
            resumed.wait()

    with closing(Front(shared_lab.registry)) as front, front.intercepting(stall), ExitStack() as stack:
        stack.callback(resumed.set)
        pulls = []
        for name in sizes:
            if is_staggered and pulls:
                wait_until(lambda: sizes_shown(node, repository), what="the first pull to wait for the base")
            pulls.append(stack.enter_context(kubelet.pulling(node, name)))
        wait_until(lambda: resolved == tags.keys(), what="both tags to be resolved")
        least = len(tags) if common == "base" else 1
        wait_until(lambda: len(rows_shown(node, repository)) >= least, what="the running roll-outs")
        assert "done" not in {row["state"] for row in rows_shown(node, repository).values()}
        resumed.set()
        assert all(kubelet.outcome_of(pull).image_id for pull in pulls)

    def done():
        rows = rows_shown(node, repository)
        return {name: row["total"] for name, row in rows.items() if row["state"] == "done"}

    wait_until(lambda: done().keys() == sizes.keys(), what="both roll-outs to be done", logs=[node.log])
    assert done() == sizes
