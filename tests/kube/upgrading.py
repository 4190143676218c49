"""Pulls and checks for the tests of an upgrade."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

from lab import images
from lab.images import MIB
from spegel_gossip.version import __version__

_seeds = count(7000)


def new_image(cluster):
    """Share no layer with other tests. A node that has only its snapshot would not hold the whole image."""
    seed = next(_seeds)
    image = images.image(seed, (MIB, 2 * MIB))
    return cluster.push(image, f"team/app-{seed}", "v1"), image


@contextmanager
def continuous_pulls(cluster):
    """Have each node pull and remove the same images in turn, and raise the error of any pull that fails."""
    references, is_over = [new_image(cluster)[0] for _ in range(4)], threading.Event()

    def keep_pulling(node):
        done = 0
        while not is_over.wait(1):
            reference = references[done % len(references)]
            node.pull(reference)
            node.remove_image(reference)
            done += 1
        return done

    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        pullers = [pool.submit(keep_pulling, node) for node in cluster.nodes]
        try:
            yield
        finally:
            is_over.set()
    counts = [puller.result() for puller in pullers]
    assert min(counts) > 1
    print(f"{sum(counts)} pulls, and none failed")  # noqa: T201


def upgraded_nodes(cluster, release):
    return [node for node in cluster.nodes if release.status(node).get("version") == __version__]


def assert_shares(cluster, release, *, holder, puller):
    reference, image = new_image(cluster)
    holder.pull(reference)
    release.wait_holder(puller, reference, holder.name)
    sent = cluster.registry.blob_bytes(image)

    puller.pull(reference)

    assert cluster.registry.blob_bytes(image) == sent > 0
