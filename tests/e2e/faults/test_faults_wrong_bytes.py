"""A corrupt blob on a holder fails one pull, and the next pull succeeds from another source."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.faults.fault_recoveries import corrupt, error_of_pull, upstream_only, wait_judged
from e2e.storage.containerd_bench import ctr_argv
from lab import images, kubelet
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.node import Node
from lab.process import wait_until

CONTAINERD_VERSIONS = BOTH
LAYER_SIZE = 3 * images.MIB


def pull_in_vain(node: Node, reference: str, layer: str) -> None:
    assert error_of_pull(node, reference)
    wait_judged(node)
    assert layer not in node.containerd.digests()


def test_a_corrupt_blob_fails_one_pull_and_the_next_uses_another_holder(lab: Lab) -> None:
    a, b, c = lab.nodes
    image = images.image(701, [LAYER_SIZE])
    layer = image.blobs[1].digest
    reference = lab.registry.push(image, "team/lying-disk", "v1")
    lab.start_nodes()
    a.containerd.pull(reference)
    c.wait_holders(reference, "a")
    corrupt(a, layer, at=LAYER_SIZE // 2)
    pull_in_vain(c, reference, layer)
    b.containerd.pull(reference, hosts=upstream_only(lab))
    c.wait_holders(layer, "b")
    lab.registry.stop()

    c.containerd.pull(reference)

    assert c.containerd.wrong_digests(image.digests) == []


def test_without_another_holder_the_next_pull_goes_upstream(lab: Lab) -> None:
    a, c = lab.nodes[0], lab.nodes[2]
    image = images.image(702, [LAYER_SIZE])
    layer = image.blobs[1].digest
    reference = lab.registry.push(image, "team/lying-alone", "v1")
    lab.start_nodes(nodes=[a, c])
    a.containerd.pull(reference)
    c.wait_holders(reference, "a")
    corrupt(a, layer, at=LAYER_SIZE // 2)
    pull_in_vain(c, reference, layer)
    (told,) = [one for one in c.admin("/findings")["findings"] if one["check"] == "wrong-blobs"]
    assert "corrupt data came from a" in told["summary"]
    lab.registry.forget()

    c.containerd.pull(reference)

    assert c.containerd.wrong_digests(image.digests) == []
    assert [one.path.rpartition("/")[2] for one in lab.registry.requests() if one.is_blob] == [layer]


@pytest.mark.matrix
def test_a_holder_offers_a_good_copy_after_doctors_remedy(lab: Lab) -> None:
    a, b, c = lab.nodes
    image = images.image(703, [LAYER_SIZE])
    layer = image.blobs[1].digest
    reference = lab.registry.push(image, "team/repaired", "v1")
    lab.start_nodes()
    a.containerd.pull(reference)
    c.wait_holders(reference, "a")
    corrupt(a, layer, at=LAYER_SIZE // 2)
    pull_in_vain(c, reference, layer)
    wait_until(lambda: not b.finds(layer, "a"), what="a to withdraw its copy", logs=[a.log])

    a.containerd.ctr("content", "rm", layer)
    wait_until(lambda: not a.containerd.blob_path(layer).exists(), what="containerd to delete the file")
    a.containerd.fetch(reference)

    b.wait_holders(layer, "a")
    assert a.containerd.wrong_digests(image.digests) == []


@pytest.mark.matrix
def test_an_immediate_retry_succeeds(lab: Lab) -> None:
    a, c = lab.nodes[0], lab.nodes[2]
    kubelet.enable_cri([c])
    lab.start_nodes(nodes=[a, c])
    attempts = []
    for seed in range(704, 707):
        image = images.image(seed, [10 * images.MIB])
        reference = lab.registry.push(image, f"team/retried{seed}", "v1")
        a.containerd.pull(reference)
        c.wait_holders(image.blobs[1].digest, "a")
        corrupt(a, image.blobs[1].digest, at=LAYER_SIZE)
        attempts.append([kubelet.pull(c, reference).image_id is not None for _ in range(2)])

    assert attempts == [[False, True]] * 3


@pytest.mark.matrix
def test_a_spoiled_download_from_the_registry_costs_one_more_copy_and_no_blame(lab: Lab) -> None:
    image = images.image(708, [10 * images.MIB])
    reference = lab.registry.push(image, "team/spoiled", "v1")
    stored = lab.registry.blob_path(image.blobs[1].digest)
    kubelet.enable_cri(lab.nodes)
    lab.start_nodes()
    lab.nodes[0].wait_settled()

    def pull_everywhere() -> list[bool]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda node: kubelet.pull(node, reference).image_id is not None, lab.nodes))

    right = stored.read_bytes()
    stored.write_bytes(right[:-1] + bytes([right[-1] ^ 1]))
    assert pull_everywhere() == [False] * 3
    stored.write_bytes(right)
    lab.registry.forget()  # a reader that lagged took the rest of the spoiled layer from the registry
    assert pull_everywhere() == [True] * 3

    assert lab.registry.blob_bytes(image) / len(right) == pytest.approx(1, abs=0.01)
    findings = [one for node in lab.nodes for one in node.admin("/findings")["findings"]]
    summaries = {one["summary"] for one in findings if one["check"] == "wrong-blobs"}
    assert summaries == {"no corrupt blobs received recently"}


def test_a_leftover_corrupt_ingest_is_aborted(lab: Lab) -> None:
    # A client without a lease leaves such an ingest behind, and it blocks all later pulls of the blob.
    node = lab.nodes[0]
    layer = images.image(707, [LAYER_SIZE]).blobs[1]
    right = b"".join(layer.chunks())
    lab.start_nodes(nodes=[node])
    sizes = ("--expected-size", str(layer.size), "--expected-digest", layer.digest)
    argv = ctr_argv(node.containerd, "content", "ingest", *sizes, f"layer-{layer.digest}")
    failed = subprocess.run(argv, input=right[:-1] + b"!", capture_output=True, check=False)
    assert failed.returncode != 0
    assert node.containerd.ingested_bytes() == layer.size

    wait_until(
        lambda: node.containerd.ingested_bytes() == 0,
        what="the ingest to be aborted",
        logs=[node.log],
    )

    subprocess.run(argv, input=right, capture_output=True, check=True)
    assert node.containerd.wrong_digests([layer.digest]) == []
