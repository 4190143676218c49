"""One pull on real containerds, in situations in which its peers cannot keep up with the registry.

Each part is a situation. It runs with no mirror, with this checkout, and with the checkout at $BEFORE, and
times node B's pull through CRI. The parts are `slow_route`, `queued`, `hanging`, `rate_limited`, `once_late`,
`blocked`, `starved_holder`, `starved_and_lost`, `starved_50m`, `starved_20m` and `starved_and_cold`.
Needs cgroup v1.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from benchmarks import contestants
from benchmarks.harness import Bench, run, time_bound
from e2e import herds
from kubelab.archives import write_archive
from lab import images, kubelet
from lab.cgroups import own_cgroups
from lab.cluster import Lab
from lab.containerd import NEWEST
from lab.front import Front
from lab.images import Artifact
from lab.node import PEER_PORT, Node
from lab.registry import HOST

MB = 1_000_000
HANG = 40.0
"""Seconds for which a hanging request hangs."""

SHARES_IMPORTS = "--tag-policy=:local$=cluster"

_numbers = count()


@dataclass
class Scene:
    lab: Lab
    contestant: str
    stack: ExitStack
    repository: str = field(default_factory=lambda: f"late/app{next(_numbers)}")

    def push(self, image: Artifact | list[int], tag: str = "v1") -> str:
        artifact = images.image(next(_numbers), image) if isinstance(image, list) else image
        return self.lab.registry.push(artifact, self.repository, tag)

    def hold(self, sizes: list[int]) -> tuple[str, Artifact]:
        """Let node A pull an image."""
        image = images.image(next(_numbers), sizes)
        kubelet.pull(self.lab.nodes[0], reference := self.push(image))
        contestants.wait_advertised(self.contestant, self.lab.nodes[0], self.lab.nodes[1:2], image)
        return reference, image

    def begin(self, node: Node, reference: str, *, head_start: float = 1.0) -> None:
        log = self.lab.directory / f"pull-{node.name}.log"
        self.stack.callback(node.containerd.begin_pull(reference, log=log).kill)
        time.sleep(head_start)

    def intercept(self, node: Node, respond: Callable[[], int | None]) -> ExitStack:
        """Apply a rule of `Front` to one node's requests for blobs, until the returned stack is closed."""
        stack = self.stack.enter_context(ExitStack())
        front = stack.enter_context(closing(Front(self.lab.registry)))
        stack.enter_context(
            front.intercepting(
                lambda one: respond() if one.client == node.address and "/blobs/" in one.path else None
            )
        )
        return stack

    def starve(self, node: Node, millicores: int) -> None:
        if self.contestant != "no_mirror":
            self.stack.enter_context(_quota(node.process.pid, millicores))


@contextmanager
def _quota(pid: int, millicores: int) -> Iterator[None]:
    parent = own_cgroups()["cpu"]
    (group := parent / f"late-{pid}").mkdir()
    try:
        (group / "cpu.cfs_quota_us").write_text(str(millicores * 100))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        (parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


# Each situation returns the image that node B then pulls.


def slow_route(scene: Scene) -> str:
    scene.lab.nodes[0].namespace.limit_bandwidth(2, upload=1_000)
    scene.begin(scene.lab.nodes[0], reference := scene.push([8 * MB]))
    return reference


def queued(scene: Scene) -> str:
    small = images.image(next(_numbers), [400_000] * 3)
    large = images.image(next(_numbers), [12 * MB] * 3)
    layers = [(blob, blob.digest) for blob in (*large.blobs[1:], *small.blobs[1:])]
    scene.lab.nodes[0].namespace.limit_bandwidth(8, upload=1_000)
    scene.begin(
        scene.lab.nodes[0], scene.push(images.image_of(layers, "large", "amd64"), "large"), head_start=2
    )
    return scene.push(small)


def failing_lease_holder(status: int | None, scene: Scene) -> str:
    released = threading.Event()
    scene.intercept(scene.lab.nodes[0], lambda: status or released.wait(HANG) or None)
    scene.stack.callback(released.set)
    scene.begin(scene.lab.nodes[0], reference := scene.push([MB] * 10), head_start=0.2 if status else 1.0)
    return reference


def once_late(scene: Scene) -> str:
    with scene.intercept(scene.lab.nodes[1], partial(time.sleep, 1.5)):
        kubelet.pull(scene.lab.nodes[1], scene.push([3 * MB], "small"))
    reference, _ = scene.hold([20 * MB])
    scene.lab.nodes[0].namespace.limit_bandwidth(1_000, upload=5)
    return reference


def blocked(scene: Scene) -> str:
    holder, reader = scene.lab.nodes[:2]
    imported, archive = f"{HOST}/{scene.repository}:local", scene.lab.directory / "import.tar"
    write_archive(image := images.image(next(_numbers), [MB] * 4), archive, imported)
    holder.containerd.ctr("images", "import", *scene.lab.build.locally, str(archive))
    contestants.wait_advertised(scene.contestant, holder, [reader], image)
    reference, _ = scene.hold([MB] * 10)
    holder.namespace.close_port(PEER_PORT, "tcp")
    scene.begin(reader, imported, head_start=0.2)
    return reference


def starved_holder(scene: Scene) -> str:
    scene.starve(scene.lab.nodes[0], 20)
    scene.begin(scene.lab.nodes[0], reference := scene.push([2 * MB] * 10), head_start=2)
    return reference


def starved_and_lost(scene: Scene) -> str:
    reference, _ = scene.hold([MB] * 10)
    scene.starve(scene.lab.nodes[1], 200)
    scene.lab.nodes[2].namespace.black_hole(port=PEER_PORT)
    return reference


def starved(millicores: int, scene: Scene) -> str:
    reference, _ = scene.hold([20 * MB])
    scene.starve(scene.lab.nodes[1], millicores)
    return reference


def starved_and_cold(scene: Scene) -> str:
    """No node has the image, so this shows what a starved mirror needs just to decline."""
    scene.starve(scene.lab.nodes[1], 20)
    return scene.push([20 * MB])


SITUATIONS = {
    "slow_route": slow_route,
    "queued": queued,
    "hanging": partial(failing_lease_holder, None),
    "rate_limited": partial(failing_lease_holder, 429),
    "once_late": once_late,
    "blocked": blocked,
    "starved_holder": starved_holder,
    "starved_and_lost": starved_and_lost,
    "starved_50m": partial(starved, 50),
    "starved_20m": partial(starved, 20),
    "starved_and_cold": starved_and_cold,
}
BEYOND_THE_BOUND = {"starved_holder", "starved_50m", "starved_20m", "starved_and_cold"}
"""These have no target, because docs/internals/exceptions.md exempts a mirror that gets so little CPU."""


@contextmanager
def _scene(lab: Lab, contestant: str) -> Iterator[Scene]:
    with contestants.started(lab, contestant, flags=[SHARES_IMPORTS]), ExitStack() as stack:
        stack.callback(herds.lift, lab)
        for node in lab.nodes:
            stack.callback(node.namespace.heal)
        yield Scene(lab, contestant, stack)


def measure_situation(bench: Bench, lab: Lab, name: str) -> None:
    seconds = {}
    for contestant in filter(partial(contestants.is_available, bench), ("no_mirror", "before", "ours")):
        with _scene(lab, contestant) as scene:
            reference, started_at = SITUATIONS[name](scene), time.monotonic()
            outcome = kubelet.pull(lab.nodes[1], reference)
            seconds[contestant] = time.monotonic() - started_at
        if outcome.image_id is None:
            raise RuntimeError(f"the pull failed with {contestant}: {outcome.error}\n{lab.describe()}")
        bench.figure(f"seconds, {contestant}", seconds[contestant])
    if name not in BEYOND_THE_BOUND:
        bench.at_most("seconds", seconds["ours"], time_bound(seconds["no_mirror"]))


def measure(bench: Bench) -> None:
    with Lab(nodes=3, containerd=NEWEST) as lab:
        kubelet.enable_cri(lab.nodes)
        for name in SITUATIONS:
            bench.run_part(name, measure_situation, lab, name)


if __name__ == "__main__":
    run("late", __doc__ or "", measure)
