"""Roll-outs of production size: one dominant layer, fast links, slow disks and a measured registry."""

import random
from dataclasses import dataclass

from engines.swarm.containerd import STEP, Image
from engines.swarm.herds import MB, cluster
from engines.swarm.links import MBIT

SHARES = 0.08, 0.02, 0.7, 0.12, 0.05, 0.03


@dataclass(frozen=True)
class Rollout:
    """Rates are in Mbit/s."""

    nodes: int = 5
    size: int = 300 * MB
    shares: tuple = SHARES
    is_held: bool = False
    spread: float = 0.0
    link: float = 2_000
    per_connection: float = 200
    disk: float = 2_000
    slots: int = 3
    pause_every: int | None = None
    """About once in so many bytes, each disk pauses for up to 3 s."""

    seed: int = 1

    def run(self, fault=lambda _swarm: None, *, at=0.0, has_mirrors=True):
        """Return the seconds of all nodes but the first, and the extra copies.

        The first node holds the image or starts first. `fault` gets the cluster `at` seconds later.
        """
        swarm = cluster(
            self.nodes,
            rate=self.link,
            registry=20_000,
            seed=self.seed,
            has_mirrors=has_mirrors,
            chunk=STEP,
            slots=self.slots,
        )
        swarm.registry_latency, swarm.per_connection = 0.1, self.per_connection * MBIT
        for node in swarm.nodes.values():
            node.containerd.disk.rate = self.disk * MBIT
        swarm.measure_registry([int(share * 5 * swarm.per_connection) for share in (0.2, 0.2, 0.6)])
        for node in swarm.nodes.values() if self.pause_every else ():
            node.containerd.disk.pause_at_random(node.name, every=self.pause_every, longest=3)
        image, rng = Image.of("app", [int(self.size * one) for one in self.shares]), random.Random(self.seed)
        first, *others = swarm.nodes.values()
        if self.is_held:
            swarm.hold(first, image)
        else:
            swarm.pull([first], image)
            del swarm.pulling[first]
        for node in others:
            swarm.pull([node], image, after=0.3 + rng.uniform(0, self.spread))
        swarm.clock.after(at, fault, swarm)
        swarm.run()
        return [node.seconds for node in others], swarm.copies(image) - (not self.is_held)


def holder_pauses(swarm):
    swarm[0].host.up_free_at = swarm.clock.now + 5


def registry_pauses(swarm):
    swarm.registry.up_free_at = swarm.clock.now + 5


def own_disk_pauses(swarm):
    swarm[1].containerd.disk.pause(18)


def own_disk_is_slow(swarm):
    swarm[1].containerd.disk.rate = swarm.per_connection / 5


def registry_slows_down(swarm):
    swarm.per_connection /= 3


def slow_uplink(swarm):
    swarm[0].host.up = swarm.per_connection / 4


def slow_disk(swarm):
    swarm[0].containerd.disk.rate = swarm.per_connection / 10


def disk_hangs(swarm):
    swarm[0].containerd.disk.pause(3_600)


def node_dies(swarm):
    swarm[0].host.is_cut = True
    swarm.lose(swarm[0])


LASTING_FAULTS = slow_uplink, slow_disk, disk_hangs, node_dies
