"""The cluster's surveys cover its public images, and harm neither the registry nor the owners of facts."""

from collections import Counter

import pytest
import trio

from fakes.surveying import SurveyingCluster
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.resolving.outages.access import topic_of
from spegel_gossip.resolving.outages.survey_queue import MISS_PAUSE, SURVEY_INTERVAL_MS
from spegel_gossip.resolving.outages.survey_turn import JOIN_TIMEOUT, POLLS_PER_SECOND
from unit.resolving.scripted import (
    DENIED,
    DROPPED,
    ERROR,
    FOUND,
    NOT_FOUND,
    REFUSED,
    REGISTRY,
    SERVER,
    SILENT,
    THROTTLED,
    changed,
)

FORBIDDEN = changed(DENIED, status=403)
MINUTE, HOUR = 60, 3_600


def images(pattern, count):
    return [
        Reference(REGISTRY, pattern.format(number), None, Digest.of(bytes([number])))
        for number in range(count)
    ]


PUBLIC = images("public/app", 1)
ONE_PROJECT, MANY_PROJECTS, DELETED_BUILDS = (
    images(pattern, 20) for pattern in ("team/app-{}", "team-{}/app", "builds/app")
)


@pytest.fixture
async def cluster_of(nursery, virtual_time):
    def start(nodes, refusal=FORBIDDEN):
        def respond(image):
            return FOUND if image.repository.startswith("public") else refusal

        return SurveyingCluster(nursery, nodes, respond, [SERVER])

    return start


@pytest.mark.parametrize("nodes", [1, 12])
async def test_many_public_images_get_cover_at_a_fraction_of_a_rate_limit(cluster_of, nodes):
    cluster, public = cluster_of(nodes), images("public-{}/app", 40)

    cluster.start_with(public)
    await trio.sleep(MINUTE)

    assert await cluster.public_among(public) == public
    assert len(cluster.asked) == len(public)
    assert cluster.most_surveys_in_a_second() <= 2


@pytest.mark.parametrize(
    ("nodes", "private", "refusal"),
    [
        (1, MANY_PROJECTS, changed(DENIED, status=400)),
        (3, ONE_PROJECT, FORBIDDEN),
        (12, MANY_PROJECTS, FORBIDDEN),
        (3, DELETED_BUILDS, NOT_FOUND),
    ],
)
async def test_no_node_repeats_a_refused_survey_and_the_firewall_never_fills(
    cluster_of, nodes, private, refusal
):
    cluster = cluster_of(nodes, refusal)

    for number, node in enumerate(cluster.nodes):
        first = 7 * number % len(private)
        node.has(private[first:] + private[:first], follows_pull=bool(number % 2))
    await trio.sleep(10 * MINUTE)

    assert Counter(image for _, image, _ in cluster.asked) == Counter(private)
    assert cluster.fullest_bucket() == 1
    assert await cluster.public_among(private) == []


async def test_nodes_with_images_of_their_own_share_one_pace(cluster_of):
    cluster = cluster_of(len(MANY_PROJECTS))

    for node, image in zip(cluster.nodes, MANY_PROJECTS, strict=True):
        node.has([image])
    await trio.sleep(10 * MINUTE)

    assert (len(cluster.asked), cluster.fullest_bucket()) == (len(MANY_PROJECTS), 1)


async def test_one_denial_serves_all_images_of_a_repository(cluster_of):
    cluster = cluster_of(3)

    cluster.start_with(DELETED_BUILDS)
    await trio.sleep(10 * MINUTE)

    assert len(cluster.asked) == 1


async def test_a_refusal_is_checked_again_only_by_a_pull_after_it_has_expired(cluster_of):
    cluster = cluster_of(2, NOT_FOUND)
    cluster.nodes[0].has(ONE_PROJECT[:1])
    await trio.sleep(MINUTE)
    cluster.respond = lambda _: FOUND

    for pause, is_public in ((0, False), (SURVEY_INTERVAL_MS / 1000, True)):
        await trio.sleep(pause)
        cluster.nodes[1].has(ONE_PROJECT[:1], follows_pull=True)
        await trio.sleep(5)
        assert bool(await cluster.public_among(ONE_PROJECT[:1])) == is_public


@pytest.mark.parametrize("is_public", [True, False])
@pytest.mark.parametrize("is_of_repository", [True, False])
async def test_an_earlier_releases_refusal_is_checked_once_more(cluster_of, is_of_repository, is_public):
    cluster, (image,) = cluster_of(3), PUBLIC if is_public else ONE_PROJECT[:1]
    first = cluster.nodes[0]
    subject = repository_of(image) if is_of_repository else topic_of(image)
    first.facts.publish(FactKey(FactKind.PRIVATE, subject), Fact(first.probes.unix_ms()))
    await trio.sleep(MINUTE)

    for _ in range(2):
        cluster.start_with([image])
        await trio.sleep(MINUTE)

    assert (len(cluster.asked), await cluster.public_among([image])) == (1, [image] * is_public)


async def test_a_status_that_no_firewall_counts_causes_no_pause(cluster_of):
    cluster = cluster_of(1, DENIED)

    cluster.start_with(MANY_PROJECTS)
    await trio.sleep(MISS_PAUSE)

    assert len(cluster.asked) == len(MANY_PROJECTS)


@pytest.mark.parametrize("nodes", [1, 12])
@pytest.mark.parametrize(
    ("newer", "refusal"),
    [(ONE_PROJECT, FORBIDDEN), (DELETED_BUILDS, NOT_FOUND), (MANY_PROJECTS[:3], NOT_FOUND)],
    ids=["a private project", "deleted builds", "a few hidden projects"],
)
async def test_an_old_public_image_has_cover_within_a_minute(cluster_of, nodes, newer, refusal):
    cluster = cluster_of(nodes, refusal)

    cluster.start_with([*PUBLIC, *newer])
    await trio.sleep(MINUTE)

    assert await cluster.public_among(PUBLIC) == PUBLIC


async def test_a_new_pull_on_any_node_waits_for_one_miss_at_most(cluster_of):
    cluster = cluster_of(12)
    for node in cluster.nodes[1:]:
        node.has(MANY_PROJECTS)
    await trio.sleep(20)

    cluster.nodes[0].has(PUBLIC, follows_pull=True)
    await trio.sleep(MISS_PAUSE + 1)

    assert await cluster.public_among(PUBLIC) == PUBLIC


@pytest.mark.parametrize("nodes", [1, 5])
@pytest.mark.parametrize(
    "failure", [REFUSED, DROPPED, ERROR, THROTTLED], ids=["refused", "dropped", "503", "429"]
)
async def test_surveys_that_began_in_an_outage_are_repeated_after_it(cluster_of, nodes, failure):
    cluster, public = cluster_of(nodes), images("public/app-{}", 4)
    working, cluster.respond = cluster.respond, lambda _: failure
    cluster.start_with(public)
    await trio.sleep(3 * MINUTE)
    assert len(cluster.asked) <= 3 * MINUTE / MISS_PAUSE

    cluster.respond = working
    await trio.sleep(MINUTE)

    assert await cluster.public_among(public) == public


async def test_a_registry_that_stays_down_is_asked_less_and_less(cluster_of):
    cluster = cluster_of(1, REFUSED)

    cluster.start_with(MANY_PROJECTS)
    await trio.sleep(24 * HOUR)

    assert sum(at > 12 * HOUR for at, _, _ in cluster.asked) == 12


@pytest.mark.parametrize("nodes", [1, 12])
async def test_an_image_without_a_response_backs_off_in_the_whole_cluster(cluster_of, nodes):
    cluster = cluster_of(nodes, SILENT)

    cluster.start_with([*PUBLIC, ONE_PROJECT[0]])
    await trio.sleep(MINUTE)
    assert await cluster.public_among(PUBLIC) == PUBLIC
    await trio.sleep(2 * HOUR - MINUTE)

    assert 1 <= sum(at > HOUR for at in cluster.surveys_of(ONE_PROJECT[0])) <= 4


async def test_a_removed_image_is_not_surveyed_again(cluster_of):
    cluster = cluster_of(1, SILENT)
    cluster.start_with(ONE_PROJECT[:1])
    await trio.sleep(1)

    cluster.nodes[0].removed.add(ONE_PROJECT[0])
    await trio.sleep(HOUR)

    assert len(cluster.asked) == 1


async def test_a_node_without_a_route_does_not_keep_the_others_from_their_survey(cluster_of):
    cluster = cluster_of(2)
    cluster.nodes[0].respond = lambda _: DROPPED
    cluster.nodes[0].has(PUBLIC)
    await trio.sleep(HOUR)

    cluster.nodes[1].has(PUBLIC)
    await trio.sleep(2 * MISS_PAUSE)

    assert await cluster.public_among(PUBLIC) == PUBLIC


@pytest.mark.parametrize("walled", [1, 3])
async def test_nodes_behind_a_firewall_do_not_keep_the_turn_from_a_healthy_one(cluster_of, walled):
    cluster = cluster_of(walled + 1)
    *others, healthy = cluster.nodes
    for node in others:
        node.respond = lambda _: ERROR
        node.has(PUBLIC)
    healthy.has([*PUBLIC, *images("public/newer-{}", 1)])

    await trio.sleep((walled + 1) * 2 * MISS_PAUSE)

    assert await cluster.public_among(PUBLIC) == PUBLIC


async def test_the_turn_leaves_with_its_node(cluster_of):
    cluster = cluster_of(2)
    cluster.nodes[0].has(MANY_PROJECTS)
    await trio.sleep(1)
    cluster.nodes[1].has(PUBLIC)

    cluster.kill(cluster.nodes[0])
    await trio.sleep(2)

    assert await cluster.public_among(PUBLIC) == PUBLIC


async def test_a_node_that_is_still_joining_waits_for_its_peers_but_not_for_ever(cluster_of):
    cluster = cluster_of(1)
    cluster.is_joining = True

    cluster.start_with(PUBLIC)

    for pause, surveys in ((JOIN_TIMEOUT - 1, 0), (2, 1)):
        await trio.sleep(pause)
        assert len(cluster.asked) == surveys


async def test_a_pause_postpones_the_surveys_that_are_waiting(cluster_of):
    cluster = cluster_of(1)
    cluster.start_with(ONE_PROJECT)
    await trio.sleep(1)

    cluster.is_paused = True
    await trio.sleep(MINUTE)
    assert len(cluster.asked) == 1

    cluster.is_paused = False
    cluster.nodes[0].surveyor.resume()
    await trio.sleep(10 * MINUTE)
    assert len(cluster.asked) == len(ONE_PROJECT)


@pytest.mark.parametrize(("nodes", "count"), [(60, 40), pytest.param(1_000, 200, marks=pytest.mark.slow)])
async def test_waiting_nodes_do_not_burden_the_owners_of_facts(cluster_of, nodes, count):
    cluster, public = cluster_of(nodes), images("public/app-{}", count)

    cluster.start_with(public)
    await trio.sleep(2 * count)

    assert Counter(image for _, image, _ in cluster.asked) == Counter(public)
    covered_at = int(cluster.asked[-1][0])
    rates = [cluster.directory.messages[second] for second in range(covered_at + 1)]
    later = rates[covered_at // 2 :]
    print(f"covered after {covered_at} s; messages a second: {rates[:5]}, later {sum(later) // len(later)}")  # noqa: T201
    assert max(rates) <= 15 * nodes
    assert sum(later) / len(later) <= 10 * POLLS_PER_SECOND
