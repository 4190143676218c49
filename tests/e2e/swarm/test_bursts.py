"""A node that begins thirty pulls at once keeps containerd's download queue short."""

from concurrent.futures import ThreadPoolExecutor, wait

from lab import images, kubelet
from spegel_gossip.endpoint.bursts import QUEUE_PER_SLOT
from spegel_gossip.swarm.slots import DEFAULT_SLOTS

SINCE = "2.1.4"
IS_STOCK = True
NODES = 1
PULLS, LAYERS = 30, 2


def test_a_burst_enters_the_queue_a_few_pulls_at_a_time_and_a_missing_image_fails_as_usual(lab):
    (node,) = lab.nodes
    made = [images.image(f"burst-{number}", [100_000] * LAYERS) for number in range(PULLS)]
    references = [lab.registry.push(one, f"burst/app{number}") for number, one in enumerate(made)]
    lab.start_nodes()
    lab.registry.forget()
    with ThreadPoolExecutor(PULLS + 1) as pool:
        pulls = [pool.submit(kubelet.pull, node, one) for one in references]
        missing = pool.submit(kubelet.pull, node, f"{references[0]}-typo")
        wait([*pulls, missing])

    assert [one.result().image_id for one in pulls] == [one.blobs[0].digest for one in made]
    assert "not found" in missing.result().error
    # Without the mirror, containerd requests all thirty manifests before its first other blob.
    downloads = [one for one in lab.registry.requests() if one.method == "GET" and not one.is_probe]
    before_first_blob = downloads[: next(at for at, one in enumerate(downloads) if one.is_blob)]
    manifests = {one.path for one in before_first_blob if one.is_manifest}
    assert len(manifests) <= 2 * QUEUE_PER_SLOT * DEFAULT_SLOTS < PULLS
