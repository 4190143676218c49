"""Draws small pulls among many faults and oddities.

A scenario is a few rounds. Each has an image, a pattern of pulls, and faults around their start. Any of them
can meet any other, but two things make the meetings that matter common. A theme weights the choices towards
transfers or towards names. Node 0 is the usual suspect: it is most often the odd one, the first to pull, the
holder and the victim.

Images are small, because real bytes move. Slow links make their pulls long enough for every timer to matter.
"""

import math
from dataclasses import replace

from simulation.dice import Dice
from simulation.scenario import (
    MB,
    Cache,
    ChangeRate,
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
    RemoveCache,
    Scenario,
    StepClock,
    layers,
)

BYTES_PER_ROUND = 40 * MB
BLOBS_PER_ROUND = 60
SECONDS_PER_ROUND = 12
"""How long the pulls of one image should take at most without mirrors."""

# Each option has its weight in the theme of transfers, and then in the theme of names.
_NODES = {2: (4, 4), 3: (7, 6), 4: (5, 2), 5: (2, 0.3), 6: (1, 0.2), 8: (0.6, 0.1), 12: (0.4, 0.1)}
_ROUNDS = {1: (4, 0), 2: (5, 3), 3: (1, 5), 4: (0.2, 2)}
_ODDITIES = {
    None: (8, 8),
    "down": (1, 0.1),
    "up": (3, 0.1),
    "route": (3, 0.1),
    "disk": (1, 0.1),
    "cpu": (2.5, 0.2),
    "clock": (0.3, 5),
    "latency": (0.5, 0.2),
    "containerd": (0.7, 1),
}
_SUBJECTS = {"new": (2, 0.3), "derived": (5, 0.3), "known": (2, 5), "moved": (1, 5), "imported": (0.5, 1.5)}
_PATTERNS = {"herd": (5, 1), "rolling": (3, 0.5), "lone": (2, 8), "crossed": (0.7, 0.05)}
_FAULTS = {
    None: (16, 14),
    "node": (7, 1),
    "pause": (0.5, 0.5),
    "blobs": (4, 0.5),
    "manifests": (0.5, 3),
    "outage": (0.5, 5),
    "corrupt": (1, 0.1),
    "partition": (0.7, 0.3),
    "declaration": (0.05, 1),
    "restart": (0.3, 1.2),
    "removal": (0.3, 0.3),
    "rate": (1, 0.1),
}
_CACHES = {None: (30, 12), "public": (1, 1), "open": (0.3, 2), "empty": (1, 1), "dead": (1, 0.5)}
_POLICIES = {None: (12, 9), "fallback": (6, 5), "cluster": (1, 4), "registry": (1, 1)}
_SETTINGS = (
    (0.06, {"min-copies": "2", "spare-delay": "2s"}),
    (0.04, {"warm-updates": "true", "spare-budget": "1GiB"}),
    (0.04, {"warm": ".*", "spare-budget": "1GiB"}),
    (0.02, {"bypass-slow-peers": "false"}),
)


class Mishaps(Dice):
    def __init__(self, seed):
        super().__init__(seed)
        self._is_about_names = self._chance(0.35)
        self._nodes = self._cluster()
        self._registries = [
            self._registry(host) for host in ("registry.test", "other.test")[: 1 + self._chance(0.15)]
        ]
        self._first_images, self._events = [], []
        self._images = []
        """Every version of every name, oldest first."""
        self._pullers = set()

    def scenario(self):
        at = 0
        for _ in range(self._weighted(_ROUNDS)):
            gap = self._pick(3, 3, 5, 12) if self._is_about_names else self._pick(0.2, 0.5, 1, 1, 3, 8)
            at = self._round(at) + gap
            self._events += [
                RemoveCache(at - gap / 2, one.host)
                for one in self._registries
                if one.cache and self._chance(0.4)
            ]
        settings = {
            key: text for odds, flags in _SETTINGS if self._chance(odds) for key, text in flags.items()
        }
        if policy := self._weighted(_POLICIES):
            settings["resolve-policy"] = f".*={policy}"
        if any(isinstance(one, Import) and one.image.name.endswith("-local") for one in self._events):
            settings["tag-policy"] = "-local$=cluster"
        events = (replace(event, at=round(max(0, event.at), 2)) for event in self._events)
        return Scenario(
            tuple(self._nodes),
            tuple(self._first_images),
            tuple(sorted(events, key=lambda event: event.at)),
            tuple(self._registries),
            tuple(settings.items()),
            # For a minute after nodes have joined, the former owners of keys still decide.
            age=65 if self._chance(0.1) else self._pick(2, 3),
            can_redirect=self._chance(0.75),
            seed=self._seed,
        )

    def _weighted(self, options):
        return self._rng.choices([*options], [pair[self._is_about_names] for pair in options.values()])[0]

    def _suspect(self):
        return 0 if self._chance(0.6) else self._rng.randrange(len(self._nodes))

    def _some_nodes(self, count, *, avoiding=()):
        order = self._rng.sample(range(len(self._nodes)), len(self._nodes))
        return [number for number in order if number not in avoiding][:count] or order[:1]

    def _cluster(self):
        usual = Node(
            down=self._pick(10, 100, *[1000] * 6, 10_000, 25_000),
            latency=self._pick(0.0001, 0.0001, 0.0001, 0.001, 0.01),
            **self._containerd(),
        )
        zones = self._pick([""], [""], [""], "ab", "abc")
        nodes = self._nodes = [replace(usual, zone=self._pick(*zones)) for _ in range(self._weighted(_NODES))]
        odd = {
            "down": (10, 20, 100),
            "up": (2, 5, 10),
            "route": (2, 2, 5, 20),
            "disk": (10, 40),
            "cpu": (0.02, 0.05, 0.1),
            "clock": (-3600, -120, 120, 3600),
            "latency": (0.04,),
            "containerd": ("1.6.20", "2.1.4", "2.4.3"),
        }
        for _ in range(2):
            if name := self._weighted(_ODDITIES):
                number = self._suspect()
                nodes[number] = replace(nodes[number], **{name: self._pick(*odd[name])})
        return nodes

    def _registry(self, host):
        cache = self._weighted(_CACHES)
        has_logins = cache == "open" or self._chance(0.4)
        return Registry(
            host,
            rate=self._pick(20, 100, 1000, 1000, 1000, 1000, 10_000),
            per_connection=self._pick(*[None] * 8, 5, 100),
            latency=self._pick(0.001, 0.001, *[0.01] * 6, 0.05, 0.15),
            hesitation=self._pick(*[0] * 22, 0.3, 1.5),
            has_logins=has_logins,
            has_html_root=not has_logins and self._chance(0.2),
            cache=cache and Cache(cache, self._pick("", "", "/hub")),
        )

    def _round(self, at):
        """Add a round that begins at `at`, and return when its last pull starts."""
        pattern = self._weighted(_PATTERNS)
        count = 1 if pattern == "lone" else min(len(self._nodes), self._pick(2, 3, 12, 12))
        image, at = self._subject(at, count)
        if self._pullers or image.held_by:
            pullers = self._some_nodes(count, avoiding={*image.held_by, *self._pick(self._pullers, {0}, ())})
        else:
            pullers = [first := self._suspect(), *self._some_nodes(count, avoiding={first})][:count]
        step = (
            self._pick(1, 3, 6) * min(1, 3 / count) if pattern == "rolling" else self._pick(0, 0.05, 0.3, 0.3)
        )
        pulls = [self._pull(at + step * turn, node, image) for turn, node in enumerate(pullers)]
        if pattern == "crossed":
            images = [image, *(self._publish(self._new_image(4 * count)) for _ in range(self._pick(2, 4)))]
            orders = [(node, self._rng.sample(images, len(images))) for node in pullers[:4]]
            pulls = [
                self._pull(at + 0.02 * turn, node, one)
                for node, order in orders
                for turn, one in enumerate(order)
            ]
        if self._chance(0.35 if self._is_about_names else 0.1):
            pulls.append(replace(pulls[0], at=at + self._pick(0.1, 0.6, 2, 8)))
        if self._chance(0.2):
            pulls.append(self._pull(at + self._pick(-0.3, 0.3), pullers[-1], self._companion(at, image)))
        if len(image.layers) > 3 and self._chance(0.25):
            node = self._some_nodes(1, avoiding=pullers)[0]
            pulls.append(self._pull(at + self._pick(0.3, 1), node, self._tail_of(image)))
        if self._chance(0.07):
            pulls[0] = replace(pulls[0], cancel_after=self._pick(0.1, 0.5, 1, 3))
        faults = [fault for _ in range(2) for fault in self._faults(at, image, pullers[0])]
        self._events += faults
        if any(isinstance(one, RegistryFault) and one.duration == math.inf for one in self._events):
            pulls = [replace(pull, retries=2) for pull in pulls]
        self._events += pulls
        self._pullers.update(pullers)
        return max(pull.at for pull in pulls)

    def _pull(self, at, node, image):
        has_login = self._chance(0.85 if image.is_private else 0.5)
        return Pull(at, node, image.name, has_login, retries=1)

    def _subject(self, at, count):
        """Return the image of a round, and the time from which it can be pulled."""
        subject = self._weighted(_SUBJECTS) if self._images else self._pick(*["new"] * 9, "imported")
        if subject == "known":
            return self._images[-1], at
        image = self._new_image(count, self._images[-1] if subject == "derived" else None)
        if subject == "moved" or (subject == "imported" and self._images and self._chance(0.5)):
            image = replace(image, name=self._images[-1].name, is_private=self._images[-1].is_private)
        if subject == "imported":
            self._events.append(Import(at, self._suspect(), image))
            self._images.append(image)
            return image, at + 2.5
        if subject == "moved":
            self._events.append(Push(at - 0.1, image))
            self._images.append(image)
            return image, at
        is_held = subject == "new" and self._chance(0.1 if self._is_about_names else 0.4)
        holders = {self._suspect() for _ in range(self._pick(1, 1, 2) * is_held)}
        return self._publish(replace(image, held_by=tuple(sorted(holders)))), at

    def _companion(self, at, image):
        """Return another image for a node to pull at the same time, perhaps an import of its repository."""
        other = self._new_image(8)
        if self._chance(0.5):
            return self._publish(other, position=0)
        other = replace(other, name=f"{image.name}-local", is_private=image.is_private)
        self._events.append(Import(at - 2.5, self._some_nodes(1)[0], other))
        return other

    def _tail_of(self, image):
        """Return a small image whose layers are at the end of another image's download queue."""
        parts = image.layers[3:][-self._pick(1, 3) :]
        name = f"{image.registry}/tool:tail{len(self._first_images)}"
        return self._publish(Image(name, parts), position=0)

    def _publish(self, image, position=None):
        self._first_images.append(image)
        self._images.insert(len(self._images) if position is None else position, image)
        return image

    def _new_image(self, pullers, base=None):
        registry, number = self._pick(*self._registries), len(self._first_images) + len(self._events)
        count = self._pick(1, 1, 1, 2, 2, 3, 3, 4, 5, 6, 6, 10, 10, 10, 20, 60)
        count = min(count, max(3, BLOBS_PER_ROUND // pullers))
        rates = (min(node.down, node.route or math.inf) for node in self._nodes)
        slowest = min(*rates, registry.rate / pullers, min(count, 3) * (registry.per_connection or math.inf))
        size = min(BYTES_PER_ROUND / pullers, 24 * MB, SECONDS_PER_ROUND * slowest * MB / 8)
        size *= self._pick(0.05, 0.5, 1, 1)
        if self._is_about_names and self._chance(0.9):
            count, size = self._pick(1, 2), self._pick(10_000, 300_000, 3 * MB)
        spread = self._pick(0.1, 1.5)
        weights = [self._rng.lognormvariate(0, spread) for _ in range(count)]
        parts = layers(f"i{number}-", *(max(100, round(size * one / sum(weights), -2)) for one in weights))
        if base is not None:
            shared = self._pick(1, 2, self._rng.randint(1, len(base.layers)))
            own = parts if self._chance(0.4) else layers(f"i{number}-", 50_000)
            smallest = sorted(base.layers, key=lambda layer: layer.size)[:shared]
            parts = (*self._pick(base.layers[:shared], base.layers[-shared:], smallest), *own)
        is_private = registry.has_logins and self._chance(0.4)
        repository = "private" if is_private else self._pick("app", "app", "tool")
        return Image(
            f"{registry.host}/{repository}:v{number}", parts, is_private, has_index=self._chance(0.4)
        )

    def _faults(self, begins_at, image, first_puller):
        node, registry = self._pick(self._suspect(), *image.held_by or [first_puller]), image.registry
        at = begins_at + self._pick(-2, -0.2, -0.05, 0.1, 0.3, 1)
        duration = self._pick(1, 3, 8, math.inf, math.inf)
        match self._weighted(_FAULTS):
            case "node":
                kinds = ["node dies", "mirror dies", "mirror stops", "mirror hangs", "tcp blocked"] * 2
                kinds += ["tcp blocked", "udp blocked", "containerd dies", "containerd hangs", "disk hangs"]
                kind = self._pick(*kinds)
                return [NodeFault(at, node, kind, min(duration, 15) if "hangs" in kind else duration)]
            case "pause":
                return self._pause(begins_at, image)
            case "blobs" | "manifests" as requests:
                kind = self._pick("late", "silent", 429, 429, 503)
                if requests == "manifests":
                    requests, node = self._pick("manifests", "all", "anonymous"), self._pick(node, None, None)
                    kind = 429 if requests == "anonymous" else kind
                else:
                    node = self._pick(first_puller, first_puller, node, None)
                    at = self._pick(begins_at - 0.1, at)
                delay = self._pick(1.5, 4) if kind == "late" else 0
                return [RegistryFault(at, kind, min(duration, 25), requests, node, delay, registry)]
            case "outage" if self._pullers or image.held_by:
                kind = self._pick("refuses", "refuses", "unreachable", "no such host", 503, 503, "silent")
                outage = RegistryFault(begins_at - self._pick(0.05, 0.5), kind, registry=registry)
                return [outage, *self._pause(begins_at, image) * self._chance(0.3)]
            case "corrupt":
                return [Corrupt(begins_at - 0.1, node, max(image.layers, key=lambda layer: layer.size))]
            case "partition":
                return [Partition(at, tuple(self._some_nodes(len(self._nodes) // 2)), duration)]
            case "declaration":
                declared = DeclareOutage(begins_at - 6, node, self._pick(1, 2, 10), registry)
                return [declared, *self._restart(begins_at - 2.5) * self._chance(0.7)]
            case "restart":
                return self._restart(begins_at - self._pick(0.5, 2.5))
            case "rate":
                return [ChangeRate(at, self._pick(0.25, 4), registry)]
            case "removal":
                return [Remove(at, node, image.name)]
        return []

    def _pause(self, at, image):
        """A node that may have the image freezes briefly, around the time that it is asked for it."""
        node = self._pick(*(image.held_by or sorted(self._pullers) or [0]))
        return [NodeFault(at + self._pick(-0.1, 0.05, 1, 0.15), node, "mirror hangs", 3)]

    def _restart(self, at):
        """All mirrors restart, and one node's clock may be set meanwhile."""
        stops = [NodeFault(at, number, "mirror stops", 0.2) for number in range(len(self._nodes))]
        step = StepClock(at + 0.1, self._suspect(), self._pick(-3600, -120, 120, 3600))
        return stops + [step] * self._chance(0.6)
