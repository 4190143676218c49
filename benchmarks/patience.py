"""Long pulls on real containerds, with a disturbance that tempts them to leave their peers.

Each part reports the registry's copies and the slowest pull, for this checkout and the one at $BEFORE. The
parts are `holder_pauses`, `containerd_pauses`, `registry_pauses`, `registry_slows`, `registry_recovers`,
`lease_holder_pauses`, `late_responses`, `unmeasured`, `thin_uplink` and `shared_uplink`.
"""

import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import count

from benchmarks import contestants
from benchmarks.harness import Bench, run
from e2e import herds
from e2e.herds import Herd, HerdResult, Links
from lab import images
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.front import Front
from lab.node import Node

MB = 1_000_000
LAYERS = [10 * MB, 74 * MB, 2 * MB]
LINK = 60
"""Mbit/s for each node and the registry. One download then takes 12 s."""

_numbers = count()


def _new_herd(lab: Lab, layers: Sequence[int]) -> Herd:
    image = images.image(number := next(_numbers), layers)
    return Herd(lab, image, lab.registry.push(image, f"patience/app{number}"))


def _measure_registry(lab: Lab, rate: float = LINK) -> None:
    herds.limit(lab, Links(rate, LINK))
    for node in lab.nodes[:2]:
        node.containerd.pull(_new_herd(lab, [int(rate * MB / 4)]).reference)


def _held(lab: Lab, layers: Sequence[int] = LAYERS) -> Herd:
    """Give node A the blobs directly, so that it measures nothing. Its pull then proves their repository."""
    herd, (holder, reader) = _new_herd(lab, layers), lab.nodes[:2]
    for blob in herd.image.blobs:
        holder.containerd.ingest(blob)
    holder.containerd.pull(herd.reference)
    reader.wait_holders(herd.reference, holder.name)
    return herd


def _pull(herd: Herd, nodes: Sequence[Node], disturb: Callable[[], None] = lambda: None) -> HerdResult:
    """Call `disturb` once a fifth of the image has arrived, and then wait for the pulls."""
    with herd:
        herd.begin(*nodes)
        herd.wait_for(herd.size // 5)
        disturb()
        herd.wait_ended(timeout=600)
    return herd.result()


def _pause(pid: int, seconds: float) -> None:
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(seconds)
    finally:
        os.kill(pid, signal.SIGCONT)


def holder_pauses(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    return _pull(_held(lab), lab.nodes[1:2], partial(_pause, lab.nodes[0].process.pid, 3))


def containerd_pauses(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    return _pull(_held(lab), lab.nodes[1:2], partial(_pause, lab.nodes[1].containerd._process.pid, 3))


def registry_pauses(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    return _pull(_new_herd(lab, LAYERS), lab.nodes, partial(_pause, lab.registry._process.pid, 5))


def registry_slows(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    herds.limit(lab, Links(LINK / 3))
    return _pull(_new_herd(lab, LAYERS), lab.nodes)


def lease_holder_pauses(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    herd = _new_herd(lab, [sum(LAYERS)])
    return _pull(herd, lab.nodes, lambda: _pause(herd.fetching()[0].process.pid, 4))


def registry_recovers(lab: Lab) -> HerdResult:
    _measure_registry(lab)
    _measure_registry(lab, LINK / 4)
    herds.limit(lab, Links(LINK))
    lab.nodes[0].namespace.limit_bandwidth(LINK, upload=LINK / 4)
    return _pull(_held(lab), lab.nodes[1:2])


def late_responses(lab: Lab) -> HerdResult:
    """Each request takes 3 s longer, as behind a dead cache in hosts.toml."""
    with closing(Front(lab.registry)) as front, front.intercepting(lambda _request: time.sleep(3)):
        result = _pull(herd := _new_herd(lab, [3 * MB]), lab.nodes)
    # The registry's log omits the front's requests. Each counts as a whole blob, even if it asks for a range.
    sizes = {blob.digest: blob.size for blob in herd.image.blobs}
    wanted = [one.path.rpartition("/")[2] for one in front.requests if one.method == "GET"]
    return replace(result, blob_bytes=sum(sizes.get(digest, 0) for digest in wanted))


def unmeasured(lab: Lab) -> HerdResult:
    herds.limit(lab, Links(LINK, LINK))
    return _pull(_held(lab, [sum(LAYERS)]), lab.nodes[1:2])


def thin_uplink(lab: Lab) -> HerdResult:
    """All nodes share 2 Mbit/s to a registry that they have not measured."""
    herds.limit(lab, Links(2, LINK))
    return _pull(_new_herd(lab, [5 * MB // 2] * 3), lab.nodes)


def shared_uplink(lab: Lab) -> HerdResult:
    """Three nodes share 20 Mbit/s with a fourth, which is pulling another image."""
    _measure_registry(lab, 20)
    herd = _new_herd(lab, [16 * MB])
    with _new_herd(lab, [25 * MB] * 2) as other:
        other.begin(lab.nodes[3])
        other.wait_for(MB)
        return _pull(herd, lab.nodes[:3])


SITUATIONS = {
    holder_pauses: (2, 0),
    containerd_pauses: (2, 0),
    registry_pauses: (4, 1),
    registry_slows: (4, 3),
    lease_holder_pauses: (4, 1),
    registry_recovers: (2, 1),
    late_responses: (6, 2),
    unmeasured: (2, 0),
    thin_uplink: (3, 1.25),
    shared_uplink: (4, 1.25),
}
"""The number of nodes, and the most copies that the registry should send. A lasting fault adds two."""


def measure_situation(bench: Bench, situation: Callable[[Lab], HerdResult]) -> None:
    nodes, copies = SITUATIONS[situation]
    for contestant in filter(partial(contestants.is_available, bench), ("before", "ours")):
        with Lab(nodes=nodes, containerd=NEWEST) as lab, contestants.started(lab, contestant):
            if (result := situation(lab)).failed:
                raise RuntimeError(f"pulls failed with {contestant}: {result.failed}")
        bench.figure(f"copies, {contestant}", result.egress)
        bench.figure(f"seconds, {contestant}", result.seconds)
    bench.at_most("copies", round(result.egress, 2), copies)


def measure(bench: Bench) -> None:
    for situation in SITUATIONS:
        bench.run_part(situation.__name__, measure_situation, situation)


if __name__ == "__main__":
    run("patience", __doc__ or "", measure)
