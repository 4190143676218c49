"""`--min-copies 2` on three real containerds.

Part `restore` measures the time, traffic and disk space of a spare copy. Part `pull` measures how much a
spare copy slows a pull from the same holder.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

from benchmarks.harness import Bench, run
from lab import images
from lab.cluster import Lab, missing_for_lab
from lab.containerd import NEWEST
from lab.images import MIB
from lab.process import wait_until

if TYPE_CHECKING:
    from lab.node import Node

FLAGS = ("--min-copies=2", "--min-copies-match=/spared", "--min-free-space=1MiB")
LAYERS = [50 * MIB] * 4
HOLDER_MEGABITS = 100.0
COPIED_BYTES = "spegel_gossip_spare_copied_bytes_total"


def _wait_for_spare(*nodes: Node) -> float:
    def is_stored() -> bool:
        time.sleep(0.2)  # Rendering the metrics costs the nodes CPU time.
        return any(node.metrics()["spegel_gossip_spare_bytes"] for node in nodes)

    return wait_until(is_stored, what="a spare", timeout=120)


def _disk_usage(node: Node) -> int:
    return sum(path.lstat().st_blocks * 512 for path in node.containerd.root.rglob("*"))


def restore(lab: Lab) -> dict[str, float]:
    """Pull an image on one node, wait for its spare, and cut the first node's power."""
    first, *others = lab.nodes
    image = images.image(1, LAYERS)
    size = sum(blob.size for blob in image.blobs)
    lab.start_nodes(*FLAGS)
    first.containerd.fetch(lab.registry.push(image, "spared"))
    after_pull = _wait_for_spare(*others)
    lab.registry.stop()
    (empty,) = (node for node in others if not node.containerd.images())
    disk_before = _disk_usage(empty)
    time.sleep(5)  # The spare's holder first counts the copies.
    first.namespace.set_link(up=False)
    first.kill()
    return {
        "seconds from the pull to the second copy": after_pull,
        "seconds from the power cut to the second copy": _wait_for_spare(empty),
        "bytes moved / image size": empty.metrics()[COPIED_BYTES] / size,
        "disk used / image size": (_disk_usage(empty) - disk_before) / size,
    }


def pull(lab: Lab) -> dict[str, float]:
    """Pull from a holder with a slow link: first while it is idle, then while it sends a spare."""
    holder, receiver, puller = lab.nodes
    apps = [images.image(seed, LAYERS[:1]) for seed in (2, 3)]
    names = [lab.registry.push(app, f"app{number}") for number, app in enumerate(apps)]
    for name in (*names, lab.registry.push(images.image(1, LAYERS), "spared")):
        holder.containerd.fetch(name)
    holder.namespace.limit_bandwidth(HOLDER_MEGABITS)
    lab.start_nodes(*FLAGS, "--spare-delay=1s", "--spare-budget=1MiB", nodes=[holder, puller])

    def time_pull(name: str) -> float:
        puller.wait_holders(name, holder.name)
        started_at = time.monotonic()
        puller.containerd.fetch(name)
        return time.monotonic() - started_at

    lab.registry.forget()
    idle = time_pull(names[0])
    receiver.start(*FLAGS, seeds=[holder.address])
    receiver.wait_ready()
    wait_until(lambda: receiver.metrics()[COPIED_BYTES] > MIB, what="the copy to start")
    return {
        "seconds, idle holder": idle,
        "seconds, holder sends a spare": time_pull(names[1]),
        "MiB from the registry": sum(map(lab.registry.blob_bytes, apps)) / MIB,
    }


def measure(bench: Bench) -> None:
    """Run each round of each part on a new cluster."""
    if reason := missing_for_lab():
        raise SystemExit(f"not run: {reason}")
    for part in (restore, pull):
        if not bench.wants(part.__name__):
            continue
        with bench.part(part.__name__):
            rounds = []
            for _ in range(bench.rounds):
                with Lab(nodes=3, containerd=NEWEST) as lab:
                    rounds.append(part(lab) | {"load average": os.getloadavg()[0]})
            for name in rounds[0]:
                bench.figure(name, [figures[name] for figures in rounds])


if __name__ == "__main__":
    run("spares", __doc__ or "", measure)
