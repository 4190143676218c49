"""Draws a scenario from a seed. A fault that was found some other way becomes a new dimension of the draw."""

import math
from dataclasses import replace

from simulation.dice import Dice
from simulation.mishaps import Mishaps
from simulation.rollouts import (
    SAMPLES,
    BusyHerd,
    FarHerd,
    NextImage,
    OneBinary,
    QuietWeek,
    Rollout,
    SlowHolder,
    SlowLeaseHolder,
    ThinUplink,
    measuring_pulls,
)
from simulation.scenario import (
    WITH_DESTINATION_POLICY,
    Cache,
    Image,
    Pull,
    Registry,
    RegistryFault,
    Site,
    layers,
)

RARE_ROLLOUTS = {6: BusyHerd, 10: SlowHolder, 12: FarHerd, 14: ThinUplink, 16: SlowLeaseHolder, 18: OneBinary}
"""By the seed's remainder after division by 20."""

SITES_CHANCE = 0.25
FAR_CHANCE = 1 / 3
TINY_LAYERS_CHANCE = 1 / 3
BLOCKED_CHANCE = 1 / 3
MANIFEST_TROUBLE_CHANCE = 1 / 3
DOCKER_HUB_CHANCE = 1 / 2
EARLY_FAULT_CHANCE = 1 / 4
QUEUES_CHANCE = 1 / 3
TENANT_CHANCE = 1 / 3
POLICY_CHANCE = 2 / 3


def draw(seed, sites_chance=SITES_CHANCE, far_chance=FAR_CHANCE):
    """An even seed is two rollouts, and an odd one is a series of mishaps. Sites change nothing else."""
    if seed % 2:
        scenario = BlockedImage(f"blocked {seed}").add_to(Mishaps(seed).scenario())
        scenario = ManifestTrouble(f"manifests {seed}").add_to(scenario)
        scenario = DockerHub(f"hub {seed}").add_to(scenario)
        scenario = EarlyFault(f"early {seed}").add_to(scenario)
        scenario = Tenant(f"tenant {seed}").add_to(scenario)
    else:
        rollout = RARE_ROLLOUTS.get(seed % 20, Rollout)(seed)
        scenario = NextImage(f"next {seed}").add_to(rollout.scenario())
        scenario = QuietWeek(f"week {seed}").add_to(scenario)
        scenario = TinyLayers(f"tiny {seed}").add_to(scenario)
    scenario = Hosting(f"far {seed}").move_registries(scenario, far_chance)
    scenario = Queues(f"queues {seed}").add_to(scenario)
    scenario = DestinationPolicy(f"policy {seed}").add_to(scenario)
    return Geography(f"sites {seed}").spread(scenario, sites_chance)


class DestinationPolicy(Dice):
    """Makes containerd's destination policy, and not a `dial_timeout`, the reason against redirects."""

    def add_to(self, scenario):
        if scenario.can_redirect or not self._chance(POLICY_CHANCE):
            return scenario
        return replace(
            scenario, nodes=tuple(replace(one, containerd=WITH_DESTINATION_POLICY) for one in scenario.nodes)
        )


class BlockedImage(Dice):
    """Adds an image that node 0 holds, and whose manifest the registry now refuses to another node's pods."""

    def add_to(self, scenario):
        if not self._chance(BLOCKED_CHANCE):
            return scenario
        registry = self._pick(*scenario.registries)
        image = Image(
            f"{registry.host}/blocked:v1",
            layers("blocked", 2000),
            is_private=registry.has_logins and self._chance(0.5),
            held_by=(0,),
            has_index=self._chance(0.7),
            blocked_with=self._pick(403, 412),
        )
        node = self._rng.randrange(1, len(scenario.nodes))
        at = self._pick(*scenario.events).at
        delays = self._pick([0], [0, 0], [0, 0.5, 1, 1.5])
        pulls = [Pull(at + delay, node, image.name, has_login=True, retries=1) for delay in delays]
        events = sorted([*scenario.events, *pulls], key=lambda event: event.at)
        return replace(scenario, images=(*scenario.images, image), events=tuple(events))


class ManifestTrouble(Dice):
    """Adds a registry that resolves names as usual, but makes it hard to download their manifests."""

    HOST = "manifests.test"

    def add_to(self, scenario):
        if not self._chance(MANIFEST_TROUBLE_CHANCE):
            return scenario
        kind = self._pick(self._lost_storage, self._one_at_a_time, self._lost_login, self._busy)
        others = range(1, min(4, len(scenario.nodes)))
        # A lost login imitates a future containerd. With 1.x, the manual lists such a registry as a limit.
        if kind == self._lost_login and any(one.containerd.startswith("1.") for one in scenario.nodes):
            return scenario
        return _with_registry(scenario, *kind(self._pick(*scenario.events).at, others))

    def _image(self, name, **more):
        return Image(name, layers(name, 2000), has_index=self._chance(0.7), **more)

    def _lost_storage(self, at, others):
        """Node 0 pulls an image before the fault. Another repository may have the same digest."""
        image = self._image(f"{self.HOST}/shop/app:v1")
        images = [image, replace(image, name=f"{self.HOST}/staging/app:v1", copy_of=image.name)]
        images, node = images[: self._pick(1, 2)], self._pick(*others)
        fault = RegistryFault(at + 8, self._pick(502, 503), requests="digests", registry=self.HOST)
        pulls = [Pull(at, 0, one.name) for one in images] + [Pull(at + 9, node, one.name) for one in images]
        return Registry(self.HOST, has_logins=self._chance(0.5)), images, [fault, *pulls]

    def _one_at_a_time(self, at, others):
        image = self._image(f"{self.HOST}/app:v1")
        registry = Registry(self.HOST, has_logins=self._chance(0.5), manifest_turn=self._pick(0.1, 0.5))
        return registry, [image], [Pull(at, node, image.name) for node in (0, *others)]

    def _lost_login(self, at, others):
        image = self._image(f"{self.HOST}/app:v1", is_private=True, held_by=(0,), blocked_with=412)
        node, delays = self._pick(*others), self._pick([0], [0, 0.1], [0, 0.2, 0.3])
        pulls = [Pull(at + delay, node, image.name, has_login=not delay, retries=1) for delay in delays]
        return Registry(self.HOST, has_logins=True, ignores_redirected_logins=True), [image], pulls

    def _busy(self, at, others):
        """Downloads are rate-limited, and the mirror's check may be slow."""
        image = self._image(f"{self.HOST}/app:v1", is_private=self._chance(0.5))
        faults = [RegistryFault(at + 8, 429, requests="downloads", registry=self.HOST)]
        faults += [_slow_check(self.HOST)] * self._chance(0.6)
        pulls = [
            Pull(at + delay, node, image.name, True) for delay, node in ((0, 0), (9, self._pick(*others)))
        ]
        return Registry(self.HOST, has_logins=True), [image], [*faults, *pulls]


class DockerHub(Dice):
    """Adds Docker Hub behind up to two caches, images of node 0, and perhaps a new image."""

    HOST = "docker.io"
    PUBLIC_HOSTS = ("mirror.gcr.io", "public.ecr.aws")
    PUBLIC_KINDS = ("public", "popular", "empty", "failing", "silent", "dead")
    KINDS = (*PUBLIC_KINDS, "own", "own", "proxy", "proxy", "private", "hiding")

    def add_to(self, scenario):
        if not self._chance(DOCKER_HUB_CHANCE):
            return scenario
        caches = [self._cache(host) for host in self.PUBLIC_HOSTS[: self._pick(0, 1, 1, 1, 2, 2, 2)]]
        registry = Registry(
            self.HOST,
            has_logins=True,
            drops_probes=self._chance(0.2),
            **dict(zip(("cache", "second_cache"), caches, strict=False)),
        )
        repository = f"{self.HOST}/{self._pick('library', 'team')}/app"
        shared = {"held_by": (0,), "is_private": self._chance(0.3)}
        images = [Image(f"{repository}:v1", layers("hub", 2000), has_index=self._chance(0.7), **shared)]
        if caches and not any(one.host for one in caches) and self._chance(0.7):
            own = {"blocked_with": 412, "is_only_in_caches": True, "has_index": self._chance(0.7)}
            images.append(Image(f"{repository}:own", layers("own", 2000), **shared, **own))
        if self._chance(0.5):
            images.append(Image(f"{repository}:new", layers("new", 2000), is_private=shared["is_private"]))
        at = self._pick(*scenario.events).at
        events = [_slow_check(self.HOST)] * self._chance(0.2)
        for node in range(1, min(3, len(scenario.nodes))):
            events += [
                Pull(at + self._pick(0, 0, 0.02, 1), node, one.name, has_login=self._chance(0.85), retries=1)
                for one in images
            ]
        return _with_registry(scenario, registry, images, events)

    def _cache(self, public_host):
        hesitation = self._pick(0, 0, 0, 0.7)
        if self._chance(0.3):
            return Cache(self._pick(*self.PUBLIC_KINDS), hesitation=hesitation, host=public_host)
        return Cache(self._pick(*self.KINDS), hesitation=hesitation)


class EarlyFault(Dice):
    """Adds a registry that fails soon after node 0 has pulled a public image, perhaps among private ones."""

    HOST = "early.test"
    LARGE_CLUSTER = 12

    def add_to(self, scenario):
        if not self._chance(EARLY_FAULT_CHANCE):
            return scenario
        if self._chance(0.5):
            added = scenario.nodes[-1:] * (self.LARGE_CLUSTER - len(scenario.nodes))
            scenario = replace(scenario, nodes=scenario.nodes + added)
        if "resolve-policy" not in dict(scenario.settings) and self._chance(0.4):
            scenario = replace(
                scenario, settings=(*scenario.settings, ("resolve-policy", f"{self.HOST}/.*=login"))
            )
        public = Image(f"{self.HOST}/public/app:v1", layers("public", 2000))
        images = [
            Image(f"{self.HOST}/team/app{number}:v1", layers(f"team{number}-", 2000), is_private=True)
            for number in range(self._pick(0, 4, 12))
        ]
        images.insert(self._rng.randint(0, len(images)), public)
        at = self._pick(*scenario.events).at
        events = [Pull(at + turn / 20, 0, one.name, one.is_private) for turn, one in enumerate(images)]
        kind, requests = self._pick((429, "manifests"), (503, "all"), ("refuses", "all"))
        fault = RegistryFault(at + self._pick(10, 20, 30), kind, requests=requests, registry=self.HOST)
        events += [fault, Pull(fault.at + 1, self._rng.randrange(1, len(scenario.nodes)), public.name)]
        registry = Registry(self.HOST, has_logins=True, refuses_guests_with=self._pick(401, 403, 404))
        return _with_registry(scenario, registry, images, events)


class Tenant(Dice):
    """Adds a private image, and a tenant whose image in another repository lists its layer."""

    HOST = "tenant.test"

    def add_to(self, scenario):
        if not self._chance(TENANT_CHANCE):
            return scenario
        secret = layers("secret", self._pick(2000, 600_000))
        private = Image(f"{self.HOST}/payments/app:v1", secret, is_private=True)
        decoy = Image(f"{self.HOST}/tenant/app:v1", secret, has_index=self._chance(0.3), lacks=secret)
        at = self._pick(*scenario.events).at + 3
        events = [Pull(at, 0, private.name, has_login=True)]
        events += [Pull(at - 3, 0, decoy.name, retries=0)] * self._chance(0.5)
        others = range(1, min(3, len(scenario.nodes)))
        events += [Pull(at + self._pick(0, 0.05, 3), node, decoy.name, retries=0) for node in others]
        return _with_registry(scenario, Registry(self.HOST, has_logins=True), [private, decoy], events)


def _slow_check(registry):
    return RegistryFault(0, "late", requests="check", delay=1.5, registry=registry)


def _with_registry(scenario, registry, images, events):
    return replace(
        scenario,
        registries=(*scenario.registries, registry),
        images=(*scenario.images, *images),
        events=tuple(sorted([*scenario.events, *events], key=lambda event: event.at)),
    )


class TinyLayers(Dice):
    """Adds the layers that lines such as `WORKDIR` and `COPY entrypoint.sh` leave in an image."""

    def add_to(self, scenario):
        if not self._chance(TINY_LAYERS_CHANCE):
            return scenario
        images = (one if one in SAMPLES else self._padded(one) for one in scenario.images)
        return replace(scenario, images=tuple(images))

    def _padded(self, image):
        sizes = [self._pick(100, 400, 1500, 3000, 30_000) for _ in range(self._pick(5, 10, 20))]
        padded = list(image.layers)
        for layer in layers(f"{padded[0].name}-tiny", *sizes):
            padded.insert(self._rng.randint(1, len(padded)), layer)
        return replace(image, layers=tuple(padded))


class Queues(Dice):
    """Puts a queue in front of each node, from a switch's few milliseconds to a rate limiter's 100 ms."""

    def add_to(self, scenario):
        if not self._chance(QUEUES_CHANCE):
            return scenario
        queue = self._pick(0.005, 0.02, 0.05, 0.05, 0.1)
        return replace(scenario, nodes=tuple(replace(node, queue=queue) for node in scenario.nodes))


class Hosting(Dice):
    """Turns the registries into hosted ones, with round trips of 20 to 160 ms."""

    PULL_ROUND_TRIPS = 30

    def move_registries(self, scenario, chance):
        if not self._chance(chance):
            return scenario
        round_trip = self._pick(*FarHerd.ROUND_TRIPS)
        hosted = {"latency": round_trip / 2, "has_logins": True, "is_hosted": True}
        registries = tuple(replace(one, **hosted) for one in scenario.registries)
        events, last = scenario.events, measuring_pulls()[-1]
        if last in events:  # The rollout must still begin after the measurements.
            delay = self.PULL_ROUND_TRIPS * round_trip
            events = [
                replace(one, at=round(one.at + delay, 2)) if one.at > last.at else one for one in events
            ]
        return replace(scenario, registries=registries, events=tuple(events))


class Geography(Dice):
    """Spreads a cluster over two or three sites, with round trips of 2 to 400 ms between them."""

    def spread(self, scenario, chance):
        if not self._chance(chance):
            return scenario
        nodes = scenario.nodes
        rate = max(one.down for one in nodes) * self._pick(0.5, 1, math.inf)
        others = [
            Site(name, self._pick(0.001, 0.008, 0.02, 0.04, 0.08, 0.14 if name == "b" else 0.06), rate)
            for name in self._pick("b", "b", "bc")
        ]
        sites = [Site("a"), *others]
        places = [*sites, *(self._pick(*sites) for _ in nodes)][: len(nodes)]
        self._rng.shuffle(places)
        has_labels = any(one.zone for one in nodes) or self._chance(0.3)
        moved = (
            replace(node, site=site, zone=(site.name + node.zone) * has_labels)
            for node, site in zip(nodes, places, strict=True)
        )
        return replace(scenario, nodes=tuple(moved))
