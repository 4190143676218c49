"""Surveys of private repositories stay below the limit of a registry's firewall."""

from dataclasses import replace

import pytest
import trio

from fakes.memory_facts import MemoryFacts
from spegel_gossip.endpoint.resolve.outages.shared_probes import ProbeRunner
from spegel_gossip.endpoint.resolve.outages.survey import REFUSAL_PAUSE, Surveyor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import pinned
from unit.endpoint.resolve.scripted import APP, DENIED, FOUND, NOT_FOUND, SERVER, THROTTLED, changed

BAN_LIMIT, LEAK_INTERVAL = 10, 10.0
COUNTED = [changed(DENIED, status=400), changed(DENIED, status=403), changed(NOT_FOUND, status=404)]
HARMLESS = [changed(DENIED, status=401), changed(THROTTLED, status=429)]
PRIVATE = [replace(APP, repository=f"team/app-{number}") for number in range(20)]
PUBLIC = replace(APP, repository="public/app")
LONG_ENOUGH = 3_000
PROBE_SECONDS = 0.3


class Cluster:
    """The surveyors of nodes that share their facts, and one registry."""

    def __init__(self, nursery, nodes, *, refusal=COUNTED[-1]):
        self.refused_at, self.asked, self.is_paused = {}, set(), False
        self._refusal = refusal
        facts = MemoryFacts()
        self.runners = [
            ProbeRunner(self._probe, self._endpoints_of, facts, self._now_ms) for _ in range(nodes)
        ]
        self.surveyors = [Surveyor(one, lambda: self.is_paused) for one in self.runners]
        for runner in self.runners:
            nursery.start_soon(runner.run)

    def _now_ms(self):
        return 10**12 + int(1000 * trio.current_time())

    async def _endpoints_of(self, _registry):
        return [SERVER]

    async def _probe(self, name, _kind, **_):
        await trio.sleep(PROBE_SECONDS)
        self.asked.add(name.repository)
        if name.repository == PUBLIC.repository:
            return FOUND
        self.refused_at.setdefault(name, trio.current_time())
        return self._refusal

    def roll_out(self, names):
        for surveyor in self.surveyors:
            for name in names:
                surveyor.survey_repository(name)

    def fullest_bucket(self):
        """Model the firewall as a leaky bucket, to which each distinct path adds one."""
        level = fullest = earlier = 0
        for at in self.refused_at.values():
            level = max(0, level - (at - earlier) / LEAK_INTERVAL) + 1
            fullest, earlier = max(fullest, level), at
        return fullest

    async def is_public(self):
        return await self.runners[0].access.is_public(PUBLIC)


@pytest.mark.parametrize("refusal", COUNTED, ids=lambda one: one.status)
@pytest.mark.parametrize(("nodes", "orders"), [(1, 1), (3, 3), (12, 1)])
async def test_a_rollout_of_private_images_stays_below_the_limit(
    nursery, virtual_time, nodes, orders, refusal
):
    cluster = Cluster(nursery, nodes, refusal=refusal)

    for number, surveyor in enumerate(cluster.surveyors):
        first = 7 * (number % orders)
        for name in PRIVATE[first:] + PRIVATE[:first]:
            surveyor.survey_repository(name)
            surveyor.survey_image(pinned(name, Digest.of(b"manifest")))
    await trio.sleep(LONG_ENOUGH)

    assert cluster.fullest_bucket() < BAN_LIMIT
    assert cluster.asked == {name.repository for name in PRIVATE}


@pytest.mark.parametrize("refusal", HARMLESS, ids=lambda one: one.status)
async def test_a_status_that_no_firewall_counts_causes_no_pause(nursery, virtual_time, refusal):
    cluster = Cluster(nursery, 1, refusal=refusal)

    cluster.roll_out(PRIVATE)
    await trio.sleep(PROBE_SECONDS * (len(PRIVATE) + 1))

    assert len(cluster.asked) == len(PRIVATE)


@pytest.mark.parametrize("position", [0, 10, 20])
async def test_a_public_project_waits_for_no_private_one(nursery, virtual_time, position):
    cluster = Cluster(nursery, 1)

    for name in [*PRIVATE[:position], PUBLIC, *PRIVATE[position:]]:
        cluster.surveyors[0].survey_repository(name)
    await trio.sleep(2 * PROBE_SECONDS)

    assert await cluster.is_public()


@pytest.mark.parametrize(
    ("refused", "other", "is_delayed"),
    [
        ("own.test/team/a", "own.test/team/deep/b", True),
        ("own.test/a", "own.test/b", True),
        ("own.test/team/a", "own.test/team", False),
        ("own.test/team/a", "other.test/team/b", False),
    ],
)
async def test_a_refusal_delays_only_its_project(nursery, virtual_time, refused, other, is_delayed):
    cluster = Cluster(nursery, 1)
    for text in (refused, other):
        registry, _, repository = text.partition("/")
        cluster.roll_out([replace(APP, registry=registry, repository=repository)])
        await trio.sleep(1)

    assert len(cluster.asked) == 2 - is_delayed
    await trio.sleep(REFUSAL_PAUSE)
    assert len(cluster.asked) == 2


async def test_a_pause_postpones_the_surveys_that_are_waiting(nursery, virtual_time):
    cluster = Cluster(nursery, 1)
    cluster.roll_out(PRIVATE)
    await trio.sleep(1)

    cluster.is_paused = True
    await trio.sleep(60)
    assert len(cluster.asked) == 1

    cluster.is_paused = False
    cluster.surveyors[0].resume()
    await trio.sleep(LONG_ENOUGH)
    assert len(cluster.asked) == len(PRIVATE)
