"""The real surveyors of many nodes, between a model of the directory and a model of one registry."""

import random
from collections import Counter, defaultdict

import trio

from spegel_gossip.resolving.outages.shared_probes import ProbeRunner
from spegel_gossip.resolving.outages.survey_queue import Surveyor, SurveyRequest
from spegel_gossip.resolving.outages.survey_turn import Rivals

ROUND_TRIP = 0.002
ADVERTISED_AFTER = 0.012
COPIED_AFTER = 1.0
"""Seconds until the holders of an image have copied a shared fact about it."""

LEAK_INTERVAL = 10.0


def fullest_bucket(times):
    """Model CrowdSec as a leaky bucket, to which each response with a 400, 403 or 404 adds one."""
    level = fullest = earlier = 0
    for at in times:
        level = max(0, level - (at - earlier) / LEAK_INTERVAL) + 1
        fullest, earlier = max(fullest, level), at
    return fullest


class ModelDirectory:
    def __init__(self):
        self.records = defaultdict(dict)
        self.messages = Counter()
        """Requests to the owners of facts, by the second in which they were sent."""

    def count_message(self):
        self.messages[int(trio.current_time())] += 1

    def best(self, key, age):
        before = trio.current_time() - age
        facts = (fact for fact, at in self.records[key].values() if at <= before)
        return max(facts, key=lambda fact: fact.version, default=None)

    def forget(self, node):
        for records in self.records.values():
            records.pop(node.facts, None)


class NodeFacts:
    def __init__(self, directory):
        self._directory = directory

    def own(self, key):
        return self._directory.records[key].get(self, (None,))[0]

    def known(self, key):
        return self._newest(key, self._directory.best(key, COPIED_AFTER) if key.is_shared else None)

    def publish(self, key, fact):
        if self.own(key) != fact:
            self._directory.count_message()
            self._directory.records[key][self] = fact, trio.current_time()

    def withdraw(self, key):
        if self._directory.records[key].pop(self, None):
            self._directory.count_message()

    async def lookup(self, key):
        self._directory.count_message()
        await trio.sleep(ROUND_TRIP)
        return self._newest(key, self._directory.best(key, ADVERTISED_AFTER))

    def _newest(self, key, other):
        return max(filter(None, (self.own(key), other)), key=lambda fact: fact.version, default=None)


class SurveyingNode:
    def __init__(self, cluster, number):
        self.facts, self.removed, self.scope = NodeFacts(cluster.directory), set(), trio.CancelScope()
        self.respond = None
        """Replaces the registry's response, as if this node had another route."""
        self._cluster = cluster
        self.probes = ProbeRunner(self._probe, cluster.endpoints_of, self.facts, _now_ms)
        rivals = Rivals(
            rng=random.Random(number), count=lambda: len(cluster.nodes), is_joining=lambda: cluster.is_joining
        )
        self.surveyor = Surveyor(self.probes, rivals, lambda: cluster.is_paused)

    async def run(self):
        with self.scope:
            await self.probes.run()

    async def _probe(self, image, _kind, **_):
        return await self._cluster.probe(image, self.respond)

    def has(self, images, *, follows_pull=False):
        """Report stored images, of which the last is the newest."""
        for age, image in enumerate(reversed(images)):
            self.surveyor.request(
                SurveyRequest(
                    image=image,
                    stored_at_ms=_now_ms() - age,
                    asks_for_image=True,
                    follows_pull=follows_pull,
                    is_stored=lambda image=image: image not in self.removed,
                )
            )


class SurveyingCluster:
    """`respond` returns the registry's result for an image. A probe takes that result's `step_seconds`."""

    def __init__(self, nursery, nodes, respond, endpoints):
        self.respond, self._endpoints, self.directory = respond, endpoints, ModelDirectory()
        self.is_paused = self.is_joining = False
        self.asked = []
        """The time, image and result of each survey."""
        self.nodes = [SurveyingNode(self, number) for number in range(nodes)]
        for node in self.nodes:
            nursery.start_soon(node.run)

    async def endpoints_of(self, _registry):
        return self._endpoints

    async def probe(self, image, respond):
        result = (respond or self.respond)(image)
        self.asked.append((trio.current_time(), image, result))
        await trio.sleep(result.step_seconds or 0.05)
        return result

    def start_with(self, images):
        for node in self.nodes:
            node.has(images)

    def kill(self, node):
        node.scope.cancel()
        self.directory.forget(node)

    def surveys_of(self, image):
        return [at for at, asked, _ in self.asked if asked == image]

    async def public_among(self, images):
        return [image for image in images if await self.nodes[-1].probes.access.is_public_image(image)]

    def fullest_bucket(self):
        return fullest_bucket([at for at, _, result in self.asked if result.status in {400, 403, 404}])

    def most_surveys_in_a_second(self):
        times = [at for at, _, _ in self.asked]
        return max(sum(start <= at < start + 1 for at in times) for start in times)


def _now_ms():
    return 10**12 + int(1000 * trio.current_time())
