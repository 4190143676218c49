"""Draws a rollout among nodes that warm its images. Some of them never pull, and those have most faults."""

import math
from dataclasses import replace

from simulation.dice import Dice
from simulation.network import MBIT
from simulation.pulls import INFLATION
from simulation.rollouts import SAMPLES, measuring_pulls
from simulation.scenario import (
    MB,
    Image,
    Inspect,
    Node,
    NodeFault,
    Partition,
    Pause,
    Pull,
    Push,
    Registry,
    RegistryFault,
    Scenario,
    layers,
)
from simulation.warm_oracle import CLEANUP_SECONDS

WARM, WARM_UPDATES = (("warm", "/app"),), (("warm-updates", "true"), ("warm-updates-match", "/app"))
SHAPES = (1,), (1, 1), (3, 0, 1, 0), (2, 1, 4, 2, 1), (1, 6, 0), (1,) * 8
"""The layers' shares of an image. A layer without a share has a few hundred bytes."""

START = 7
"""By this time, two nodes have measured the registry."""


def draw_warming(seed):
    return WarmRollout(seed).scenario()


class WarmRollout(Dice):
    def __init__(self, seed):
        super().__init__(seed)
        rate, self._size = self._pick(10, 20, 50, 100), self._pick(6, 8, 12) * MB
        node = Node(down=rate, **self._containerd() | self._unpacking(Node.unpack, 2 * rate, rate, rate / 2))
        self._registry = Registry(latency=self._pick(0.001, 0.01, 0.04), has_logins=self._chance(0.5))
        match self._pick(
            "link", "link", "link", "disk", "connection", "registry", "unpacking" * (rate == 10)
        ):
            case "disk":
                node = replace(node, down=5 * rate, disk=2 * rate)
            case "connection":
                node, self._registry = (
                    replace(node, down=5 * rate),
                    replace(self._registry, per_connection=rate),
                )
            case "registry":
                node, self._registry = replace(node, down=5 * rate), replace(self._registry, rate=rate)
            case "unpacking":  # A large layer outlasts the time for which a pull can be held.
                node = replace(node, unpack=self._pick(2, 4))
        self._rate = rate
        self._seconds = self._size / MBIT * (1 / rate + 1 / node.unpack + INFLATION / node.disk)
        """Roughly one pull without a mirror."""
        self._pullers = range(self._pick(2, 3, 3, 4))
        self._nodes = [node] * (len(self._pullers) + self._pick(0, 1, 1, 2, 2, 3))
        self._is_update, self._has_index = self._chance(0.5), self._chance(0.6)
        self._base = layers("base", MB) * (self._is_update and self._chance(0.5))
        self._images = []

    def scenario(self):
        story = self._pick(
            *[self._one_by_one, self._any_moment, self._failed_first_pull] * 2,
            *[self._waves, self._herd, self._several_images, self._two_tags, self._moved_tag, self._private],
        )
        events = story()
        if not any(isinstance(one, RegistryFault) for one in events) and self._chance(0.08):
            events.append(Pause(self._moment(), 1, self._pick(2, 10, math.inf)))
        for number in range(len(self._nodes)):
            is_idle = number not in self._pullers
            if self._chance(0.85 if is_idle else 0.12 * (number > 1)):
                events += self._fault(number)
        samples = measuring_pulls() * self._chance(0.85)
        return Scenario(
            tuple(self._with_settings(*entry) for entry in enumerate(self._nodes)),
            (*SAMPLES[: len(samples)], *self._images),
            tuple(sorted([*samples, *events], key=lambda event: event.at)),
            (self._registry,),
            can_redirect=self._chance(0.75),
            age=2,
            seed=self._seed,
        )

    def _with_settings(self, number, node):
        if self._chance(0.15 * (number in self._pullers)):
            return node
        return replace(node, settings=(*(WARM_UPDATES if self._is_update else WARM), *node.settings))

    def _image(self, name="app:v2", *, share=1, **options):
        """Add an image to the registry. For an update, every node holds the tag's previous version."""
        image = self._build(name, share, **options)
        if self._is_update:
            old = layers(f"old-{name}", 1000)
            everyone = tuple(range(len(self._nodes)))
            self._images.append(
                replace(image, name=f"{image.name[:-1]}1", layers=(*self._base, *old), held_by=everyone)
            )
        self._images.append(image)
        return image

    def _build(self, name, share=1, *, label="", **options):
        shape = self._pick(*SHAPES)
        sizes = [round(share * self._size * one / sum(shape), -3) or 400 for one in shape]
        own = layers(f"{label or name}-", *sizes)
        return Image(f"registry.test/{name}", (*self._base, *own), has_index=self._has_index, **options)

    def _moment(self, pulls=1.2):
        return round(START + self._rng.uniform(0, pulls * self._seconds), 2)

    def _turns(self):
        """Return the times at which the nodes start, if each later one takes a fraction of a pull."""
        second, step = START + self._seconds + self._pick(0, 1, 5), self._pick(0.1, 0.3) * self._seconds + 1
        return [START, *(round(second + step * turn, 2) for turn in range(len(self._pullers) - 1))]

    # The stories.

    def _one_by_one(self):
        name = self._image().name
        return [Pull(at, node, name) for node, at in enumerate(self._turns())]

    def _waves(self):
        name, turns = self._image().name, self._turns()
        return [Pull(turns[2 * node >= len(self._pullers)], node, name) for node in self._pullers]

    def _herd(self):
        name, spread = self._image().name, self._pick(0.01, 0.1)
        return [Pull(self._moment(spread), node, name) for node in self._pullers]

    def _any_moment(self, **options):
        name = self._image(is_private=bool(options)).name
        return [Pull(self._moment(2) if node else START, node, name, **options) for node in self._pullers]

    def _several_images(self):
        names = [self._image(f"app{at}:v2", share=1 / 3).name for at in range(3)]
        steps = [self._seconds / 3, *(self._pick(0, 0.5, 2) for _ in self._pullers[1:])]
        return [
            Pull(round(at + position * step, 2), node, name)
            for node, (at, step) in enumerate(zip(self._turns(), steps, strict=True))
            for position, name in enumerate(names)
        ]

    def _private(self):
        self._registry = replace(self._registry, has_logins=True)
        pulls = self._any_moment(has_login=True)
        guest = self._pick(*self._pullers[1:])
        return [*pulls, Pull(self._moment(2), guest, pulls[0].name, retries=0)]

    def _failed_first_pull(self):
        first, after = Pull(START, 0, self._image().name, retries=0), round(self._moment(0.7) - START, 2)
        events = self._pick(
            [replace(first, cancel_after=after)],
            [first, NodeFault(START + after, 0, self._pick("node dies", "containerd dies"))],
        )
        if self._chance(0.5):
            self._pullers = range(2)
            return [*events, Inspect(START + after + CLEANUP_SECONDS + 1)]
        at = START + after + self._pick(0.5, 5, 20, 35)
        return [*events, *(Pull(round(at + 2 * node, 2), node, first.name) for node in self._pullers[1:])]

    def _two_tags(self):
        images = [self._image(name, share=0.5) for name in ("app:v2", self._pick("app:gpu-2", "app:v2.2"))]
        cancel_after = self._pick(math.inf, math.inf, round(self._seconds / 3, 2))
        second = Pull(START + self._pick(0, 0, 0.02, 0.3), 0, images[1].name, cancel_after=cancel_after)
        at = self._turns()[1]
        later = [Pull(at + node, node, self._pick(*images).name) for node in self._pullers[1:]]
        return [Pull(START, 0, images[0].name), second, *self._outage(at), *later]

    def _moved_tag(self):
        name, turns = self._image().name, self._turns()
        push = Push(self._moment(), self._build("app:v2", label="moved"))
        pulls = [
            Pull(self._pick(at, self._moment()) if node else at, node, name) for node, at in enumerate(turns)
        ]
        return [*pulls, push, *self._outage(turns[-1])]

    def _outage(self, at):
        """In an outage, the cluster says what a tag means."""
        return [RegistryFault(at, "refuses")] * self._chance(0.4)

    def _fault(self, number):
        at, lasts = self._moment(self._pick(1.2, 2.5)), self._pick(1, 3, 10, math.inf)
        node = self._nodes[number]
        match self._pick("slow", "slow", "slow", "busy", "full", "hangs", "dies", "dies", "cut off"):
            case "slow":
                limit = self._pick("down", "up", "up", "disk", "unpack")
                node = replace(node, **{limit: self._rate / self._pick(4, 10, 20)})
            case "busy" if self._chance(0.5):
                node = replace(node, cpu=self._pick(0.02, 0.1))
            case "busy":
                return [NodeFault(START, number, "cpu busy", 3 * math.ceil(self._seconds))]
            case "full":
                self._nodes[number] = replace(node, settings=self._pick((), (("min-free-space", "10%"),)))
                return [NodeFault(self._pick(0, at), number, "disk full")]
            case "hangs":
                kind = self._pick("mirror hangs", "containerd hangs", "disk hangs")
                return [NodeFault(at, number, kind, lasts if number not in self._pullers else min(lasts, 3))]
            case "dies":
                kind = self._pick("node dies", "mirror dies", "mirror stops", "containerd dies")
                return [NodeFault(at, number, kind, lasts)]
            case "cut off":
                blocked = NodeFault(at, number, self._pick("tcp blocked", "udp blocked"), lasts)
                return [self._pick(blocked, Partition(at, (number,), lasts))]
        self._nodes[number] = node
        return []
