"""Draws a scenario from a seed. A fault that was found some other way becomes a new dimension here.

Every dimension is ordinary most of the time, so that a scenario combines a few oddities. Images are small,
because real bytes move; slow links make their pulls long enough for every timer to matter.
"""

import math
import random
from dataclasses import replace

from simulation.scenario import (
    MB,
    Corrupt,
    DeclareOutage,
    Image,
    Import,
    Node,
    NodeFault,
    Partition,
    Pull,
    Push,
    Registry,
    RegistryFault,
    Remove,
    Scenario,
    StepClock,
    layers,
)

BYTES_PER_WAVE = 40 * MB
LONGEST_PULL = 10
"""Seconds that a wave of pulls should take without mirrors."""


def draw(seed):
    return _Draw(seed).scenario()


class _Draw:
    def __init__(self, seed):
        self._seed, self._rng = seed, random.Random(seed)
        self._images, self._events, self._waves = {}, [], []
        self._first_images = []

    def scenario(self):
        self._nodes = self._cluster()
        self._registries = [
            self._registry(host) for host in ("registry.test", "other.test")[: 1 + self._chance(0.2)]
        ]
        settings = self._settings()
        at = 0
        for _ in range(self._pick(1, 1, 1, 2, 2, 2, 3)):
            at = round(self._wave(at) + self._pick(0.3, 1, 1, 3, 3, 11), 2)
        for _ in range(self._pick(0, 0, 1, 1, 1, 2, 3)):
            self._fault()
        return Scenario(
            tuple(self._nodes),
            tuple(self._first_images),
            tuple(sorted(self._events, key=lambda event: event.at)),
            tuple(self._registries),
            tuple(settings.items()),
            # For a minute after nodes have joined, the former owners of keys still decide.
            age=65 if len(self._nodes) < 6 and self._chance(0.04) else self._pick(2, 3),
            seed=self._seed,
        )

    def _chance(self, probability):
        return self._rng.random() < probability

    def _pick(self, *options):
        return self._rng.choice(options)

    def _between(self, low, high):
        return round(self._rng.uniform(low, high), 2)

    def _some_nodes(self, count):
        return self._rng.sample(range(len(self._nodes)), min(count, len(self._nodes)))

    def _cluster(self):
        count = self._pick(2, 2, 2, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 4, 5, 5, 6, 8, 12)
        usual = Node(
            down=self._pick(10, 50, 100, 1000, 1000, 1000, 10_000, 25_000),
            latency=self._pick(0.0001, 0.0001, 0.0001, 0.001, 0.01),
            containerd=self._pick("2.4.3", "2.4.3", "2.4.3", "2.1.4", "1.6.20"),
            discards_layers=self._chance(0.1),
        )
        zones = self._pick("", "", "", "ab", "abc")
        nodes = [replace(usual, zone=self._pick(*zones) if zones else "") for _ in range(count)]
        oddities = (
            {"down": self._pick(10, 20, 100)},
            {"up": self._pick(2, 5, 10)},
            {"route": self._pick(2, 5, 20)},
            {"cpu": self._pick(0.02, 0.05, 0.1)},
            {"clock": self._pick(-3600, -120, 120, 3600)},
            {"latency": 0.04},
            {"containerd": self._pick("1.6.20", "2.1.4", "2.4.3")},
        )
        for oddity in oddities:
            for _ in range(self._chance(0.15) * self._pick(1, 1, 2)):
                number = self._rng.randrange(count)
                nodes[number] = replace(nodes[number], **oddity)
        return nodes

    def _registry(self, host):
        has_logins = self._chance(0.4)
        return Registry(
            host,
            rate=self._pick(20, 100, 100, 1000, 1000, 10_000),
            per_connection=self._pick(None, None, None, 10, 100),
            latency=self._pick(0.001, 0.01, 0.01, 0.05, 0.15),
            hesitation=self._pick(*[0] * 8, 0.3, 1.5),
            has_logins=has_logins,
            has_html_root=not has_logins and self._chance(0.2),
        )

    def _settings(self):
        options = (
            (0.15, {"resolve-policy": f".*={self._pick('cluster', 'cluster', 'registry')}"}),
            (0.06, {"min-copies": "2", "spare-delay": "2s"}),
            (0.04, {"warm-updates": "true", "spare-budget": "1GB"}),
            (0.04, {"warm": ".*", "spare-budget": "1GB"}),
            (0.03, {"bypass-slow-peers": "false"}),
        )
        return {key: text for chance, flags in options if self._chance(chance) for key, text in flags.items()}

    def _wave(self, at):
        """Add pulls of one name from `at` on, and return when the last one starts."""
        shape = self._pick("herd", "herd", "herd", "rolling", "rolling", "lone", "lone")
        pullers = self._some_nodes(1 if shape == "lone" else self._pick(2, 3, 12, 12))
        image, at = self._image_for_wave(at, pullers)
        step = self._pick(0, 0.02, 0.3) if shape == "herd" else self._pick(1, 3, 6) * min(1, 3 / len(pullers))
        pulls = [
            Pull(
                round(at + step * turn, 2),
                node,
                image.name,
                has_login=self._chance(0.85 if image.is_private else 0.3),
            )
            for turn, node in enumerate(pullers)
        ]
        if self._chance(0.15):
            pulls.append(replace(pulls[0], at=round(at + self._pick(0.1, 0.6, 2), 2)))
        if self._chance(0.25):
            other, _ = self._image_for_wave(at, pullers[:1])
            node = self._pick(*pullers, *self._some_nodes(1))
            pulls.append(Pull(round(at + self._pick(0, 0.3, 1), 2), node, other.name, has_login=True))
        if self._chance(0.1):
            pulls[0] = replace(pulls[0], cancel_after=self._between(0.1, 3))
        self._events += pulls
        self._waves.append((image, pulls))
        return max(pull.at for pull in pulls)

    def _image_for_wave(self, at, pullers):
        """Return an image that is new, known, moved or imported, and the time from which to pull it."""
        known = list(self._images.values())
        choice = self._pick("new", "new", "known", "known", "moved", "moved") if known else "new"
        if choice == "known":
            image = self._pick(*known)
            if self._chance(0.1):
                self._events.append(Remove(at, *self._some_nodes(1), image.name))
            return image, at
        image = self._new_image(known, len(pullers))
        if choice == "moved":
            old = self._pick(*known)
            image = replace(image, name=old.name, is_private=old.is_private)
        is_imported = any(isinstance(one, Import) and one.image.name == image.name for one in self._events)
        if self._chance(0.8 if is_imported else 0.1):
            self._events.append(Import(at, *self._some_nodes(1), image))
            at += 2.5
        elif choice == "moved":
            self._events.append(Push(at, image))
            at += 0.1
        else:
            held_by = tuple(self._some_nodes(self._pick(0, 0, 0, 1, 1, 2)))
            self._first_images.append(replace(image, held_by=held_by))
        self._images[image.name] = image
        return image, round(at, 2)

    def _new_image(self, known, pullers):
        registry, label = self._pick(*self._registries), f"i{len(self._events)}{len(self._first_images)}-"
        rates = [min(node.down, node.route or math.inf) for node in self._nodes]
        slowest = min(*rates, registry.rate / pullers, registry.per_connection or math.inf)
        size = min(BYTES_PER_WAVE / pullers, 24 * MB, LONGEST_PULL * slowest * MB / 8) * self._pick(
            0.1, 0.5, 1, 1
        )
        count = self._pick(1, 1, 1, 2, 2, 3, 3, 4, 4, 5, 6, 10, 10, 20, 60)
        weights = [self._rng.lognormvariate(0, 1.5) for _ in range(min(count, max(3, 60 // pullers)))]
        parts = layers(label, *(max(100, round(size * weight / sum(weights), -2)) for weight in weights))
        if known and self._chance(0.5):
            base = self._pick(*known).layers
            shared = self._rng.randint(1, len(base))
            parts = (
                *(base[:shared] if self._chance(0.6) else base[-shared:]),
                *parts[: self._pick(1, 2, 60)],
            )
        is_private = registry.has_logins and self._chance(0.4)
        repository = "private" if is_private else self._pick("app", "app", "tool")
        return Image(f"{registry.host}/{repository}:v{len(known) + 1}", parts, is_private)

    def _fault(self):
        """Add a fault around the start of a wave, mostly on a node that takes part in one."""
        image, pulls = self._pick(*self._waves)
        holders = [node for one in self._first_images for node in one.held_by]
        node = self._pick(self._waves[0][1][0].node, pulls[0].node, *holders[:1], *self._some_nodes(1))
        at = max(0, round(self._pick(pulls[0], *pulls).at + self._pick(-2, -0.2, -0.05, 0.1, 0.3, 1), 2))
        duration = self._pick(1, 3, 8, math.inf, math.inf)
        makers = (
            *[self._node_fault] * 5,
            *[self._registry_fault] * 4,
            self._outage,
            self._outage,
            self._other_fault,
            self._other_fault,
        )
        self._events += self._pick(*makers)(at, node, duration, image)

    def _node_fault(self, at, node, duration, _image):
        kind = self._pick(
            *["node dies", "mirror dies", "mirror stops", "mirror hangs", "tcp blocked"] * 2,
            "containerd dies",
            "containerd hangs",
            "udp blocked",
        )
        return [NodeFault(at, node, kind, min(duration, 15) if "hangs" in kind else duration)]

    def _registry_fault(self, at, node, duration, image):
        kind = self._pick("late", "late", "silent", 429, 429, 500, 503)
        requests = self._pick("all", "blobs", "blobs", "manifests", "anonymous" if kind == 429 else "all")
        return [
            RegistryFault(
                at,
                kind,
                min(duration, 40),
                requests,
                node=None if requests == "anonymous" or self._chance(0.4) else node,
                delay=self._pick(1.5, 4) if kind == "late" else 0,
                registry=image.registry,
            )
        ]

    def _outage(self, _at, _node, _duration, _image):
        """The registry goes down for good, before the last wave or before a pull that is added for it."""
        image, pulls = self._waves[-1]
        kind = self._pick("refuses", "unreachable", "no such host", 503, "silent")
        at = max(0, round(pulls[0].at - 0.2, 2))
        if self._chance(0.7):
            at = max(pull.at for pull in pulls) + self._pick(4, 8, 15)
            late = Pull(
                at + self._pick(0.1, 2), *self._some_nodes(1), image.name, has_login=self._chance(0.5)
            )
            self._events.append(late)
            self._waves.append((image, [late]))
        return [RegistryFault(at, kind, registry=image.registry)]

    def _other_fault(self, at, node, duration, image):
        match self._pick("corrupt", "corrupt", "partition", "partition", "declaration", "restart"):
            case "corrupt":
                return [Corrupt(at, node, max(image.layers, key=lambda layer: layer.size))]
            case "partition":
                return [Partition(at, tuple(self._some_nodes(len(self._nodes) // 2)), duration)]
            case "declaration":
                declared = DeclareOutage(0, node, self._pick(2, 10), image.registry)
                return [declared, *self._restart(at, node) * self._chance(0.6)]
        return self._restart(at, node)

    def _restart(self, at, node):
        """All mirrors restart, and one node's clock may be set meanwhile."""
        stops = [NodeFault(at, number, "mirror stops", 0.1) for number in range(len(self._nodes))]
        return stops + [StepClock(at + 0.05, node, self._pick(-3600, -120, 120, 3600))] * self._chance(0.6)
