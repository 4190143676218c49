"""Draws the story of a cluster that grows old. `aged_oracle` runs it with tables of a few entries.

In each chapter a tag moves, and builds come and go. Then the oldest nodes are replaced, and pods start while
the registry is down or limits the rate. One more node is never replaced, so that its tables show what
accumulates. It uses a registry of its own, so no fact of the others can survive on it.

In half of the stories each chapter is a day, and every new node pulls one unchanging image from a registry
that deletes what nobody downloads.
"""

import itertools

from simulation.dice import Dice
from simulation.scenario import (
    DAY,
    REGISTRY,
    Expire,
    Image,
    Import,
    Layer,
    Node,
    NodeFault,
    Observe,
    Pull,
    Push,
    Registry,
    RegistryFault,
    Remove,
    Scenario,
    SkipTime,
)

VETERAN, VETERANS_REGISTRY = 0, "builds.test"
APPS = tuple(f"{REGISTRY}/{name}" for name in ("shop:stable", "shop:latest", "tools:v1", "vault:stable"))
NO_REGISTRY = "cluster.invalid"
IMPORTED = f"{NO_REGISTRY}/local:v1"
EXPIRING_REGISTRY = "expiring.test"
AGENT = f"{EXPIRING_REGISTRY}/agent:v1"

BUILDS = 2
"""The images that a node pulls and removes in a row. Their facts fill a shrunk table."""

VETERANS_BUILDS = 8
"""The same before each observation, so that all of the veteran's tables are full both times."""

SETTLING, QUIET, OBSERVED = 3, 28, 6
"""Seconds: for nodes to start, for reviews and retries to end before an observation, and for that."""


def draw_aged(seed):
    """Three workers are each replaced three times. For one seed in fifty, five are replaced six times."""
    return (Story(seed, workers=5, chapters=20) if seed % 50 == 0 else Story(seed)).scenario()


class Story(Dice):
    def __init__(self, seed, *, workers=3, chapters=6, retention_share=0.5):
        super().__init__(seed)
        self._chapters = chapters
        self._live = list(range(1, 1 + workers))
        """The workers, oldest first."""
        self._now, self._numbers = SETTLING, itertools.count()
        self._private = {APPS[3]}
        self._may_turn_private = self._chance(0.5)
        self._images = [self._release(name) for name in APPS]
        self._events = []
        self._retention = self._pick(1.5, 2.5) * DAY if self._chance(retention_share) else None
        parts = (Layer("agent", 2000),)
        self._images.append(Image(AGENT, parts, is_private=self._chance(0.5), has_index=self._chance(0.5)))

    def scenario(self):
        for node in self._live:
            self._settle_in(node)
        self._events.append(Import(0, self._live[0], self._release(IMPORTED)))
        self._now += 3
        for chapter in range(1, self._chapters + 1):
            if self._retention:
                self._begin_day()
            self._work()
            for _ in range(1 + chapter % 2):
                self._replace_node()
            self._fail_registry()
            if chapter in {self._chapters // 2, self._chapters}:
                self._build(VETERAN, VETERANS_REGISTRY, VETERANS_BUILDS)
                self._events.append(Observe(self._now + QUIET, VETERAN, OBSERVED))
                self._now += QUIET + OBSERVED + 1
        self._pull(0, self._live[0], APPS[0])  # The run lasts until the last pull.
        release = self._pick("2.4.3", "2.4.3", "2.1.4", "1.6.20")
        return Scenario(
            (Node(containerd=release, discards_layers=self._chance(0.2)),) * (self._live[-1] + 1),
            tuple(self._images),
            tuple(sorted(self._events, key=lambda event: event.at)),
            (
                Registry(has_logins=True),
                Registry(VETERANS_REGISTRY),
                Registry(NO_REGISTRY),
                Registry(EXPIRING_REGISTRY, has_logins=True),
            ),
            settings=(
                ("seed", f"10.0.0.{VETERAN + 1}"),
                *[("resolve-policy", ".=fallback")] * (self._seed % 2),
            ),
            age=0,
            seed=self._seed,
        )

    def _release(self, name):
        parts = Layer("base", 3000), Layer(f"top{next(self._numbers)}", 2000)
        return Image(name, parts, is_private=name in self._private)

    def _pull(self, delay, node, name, *, is_anonymous=False):
        # The usual oracle takes a name for private if it ever is.
        is_still_public = name == APPS[2] and self._may_turn_private and name not in self._private
        has_login = is_still_public or (name in self._private and not is_anonymous)
        self._events.append(Pull(round(self._now + delay, 2), node, name, has_login, retries=1))

    def _settle_in(self, node):
        for name in self._rng.sample(APPS, 2):
            self._pull(self._rng.uniform(0, 0.5), node, name)

    def _begin_day(self):
        self._events += [
            SkipTime(self._now + 1, DAY),
            Expire(self._now + 2, self._retention, EXPIRING_REGISTRY),
        ]
        self._now += 3

    def _work(self):
        node, name = self._pick(self._live[0], *self._live), self._pick(*APPS)
        if name == APPS[2] and name not in self._private and self._may_turn_private:
            # The repository becomes private. A pod without the login shows that to one mirror.
            self._private.add(name)
            self._events.append(Push(self._now, self._release(name)))
            self._pull(0.1, node, name, is_anonymous=True)
            self._now += 11
        elif name != APPS[2]:
            self._events.append(Push(self._now, self._release(name)))
        self._pull(0.1, node, name)
        if self._chance(0.25):
            self._events.append(Remove(self._now + 1, node, name))
        self._pull(0.1, self._live[-1], IMPORTED)
        self._build(node, REGISTRY, BUILDS)
        self._now += 3

    def _build(self, node, registry, count):
        for at in range(count):
            self._images.append(image := self._release(f"{registry}/build{next(self._numbers)}:ci"))
            self._pull(1.5 + at / 2, node, image.name)
            self._events.append(Remove(self._now + 1.9 + at / 2, node, image.name))

    def _replace_node(self):
        old, new = self._live.pop(0), self._live[-1] + 1
        self._events += [
            NodeFault(self._now, old, self._pick("mirror stops", "mirror stops", "mirror dies")),
            NodeFault(0, new, "mirror dies", self._now),
        ]
        for node in self._pick((), (), (), [self._pick(*self._live)], self._live):
            self._events.append(NodeFault(self._now + 0.5, node, "mirror stops", 1))
        self._live.append(new)
        self._now += SETTLING + 1
        if self._retention:
            self._events.append(Pull(self._now, new, AGENT, has_login=True, retries=0))
            self._now += 1
        if self._chance(0.7):
            self._settle_in(new)
            self._now += 3

    def _fail_registry(self):
        kind = self._pick(429, 429, 429, 503, "refuses", "no such host")
        self._events.append(RegistryFault(self._now, kind, 11.5))
        for name in self._rng.sample(APPS, 3):
            # Under a rate limit, a private image must not go to a pod without the login.
            self._pull(0.5, self._pick(self._live[-1], *self._live), name, is_anonymous=kind == 429)
        self._now += 12
