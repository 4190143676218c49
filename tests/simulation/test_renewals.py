"""A registry that deletes unused images sees that the cluster still downloads them."""

from dataclasses import replace

import pytest

from simulation.oracle import judge
from simulation.scenario import (
    DAY,
    Cache,
    DeclareOutage,
    Expire,
    Image,
    Node,
    NodeFault,
    Pull,
    Registry,
    RegistryFault,
    Scenario,
    SkipTime,
    layers,
)
from simulation.verdict import FAILED

NAME = "registry.test/app:v1"
APP = Image(NAME, layers("app", 2000), held_by=(0,), has_index=True)
NEW = replace(APP, held_by=())
WITH_TOKENS = (Registry(has_logins=True),)


def run(*events, nodes=3, images=(APP,), registries=WITH_TOKENS, **more):
    """Return how often the registry sent the manifests, and each pull's attempts. No rule may break."""
    verdict = judge(Scenario((Node(),) * nodes, images, events, registries, age=3, **more))
    downloads, pulls = verdict.mirrored.manifest_downloads, verdict.mirrored.pulls
    assert [one.text for one in verdict.findings] == []
    assert all(attempts[-1].digest for attempts in pulls.values())
    assert verdict.mirrored.fetched.total() == (0 if images[0].held_by else APP.size)
    assert downloads["index"] == downloads["manifest"]
    return downloads["index"], [len(pulls[at]) for at in sorted(pulls)]


A_WEEK_LATER = (
    Pull(0, 0, NAME),
    SkipTime(2, 8 * DAY),
    Pull(3, 1, NAME),
    Pull(4, 2, NAME),
    Expire(5, 7 * DAY),
    Pull(6, 3, NAME, retries=0),
)


@pytest.mark.parametrize("can_redirect", [True, False])
def test_an_image_that_nodes_keep_pulling_stays_in_the_registry(can_redirect):
    assert run(*A_WEEK_LATER, nodes=4, images=(NEW,), can_redirect=can_redirect) == (2, [1] * 4)


def test_without_renewals_the_registry_deletes_it():
    scenario = Scenario((Node(),) * 4, (NEW,), A_WEEK_LATER, settings=(("renew-manifests", "false"),))

    assert [(one.rule, "not found" in one.text) for one in judge(scenario).findings] == [(FAILED, True)]


@pytest.mark.parametrize("image", [APP, NEW], ids=["held", "new"])
def test_a_herd_costs_one_download(image):
    assert run(*(Pull(0, node, NAME) for node in range(1, 8)), nodes=8, images=(image,)) == (1, [1] * 7)


@pytest.mark.parametrize("hung", [1, 2, 3, 4])
def test_so_does_a_herd_beside_a_hung_mirror(hung):
    pulls = (Pull(0.1, node, NAME) for node in range(1, 5) if node != hung)

    assert run(NodeFault(0, hung, "mirror hangs"), *pulls, nodes=5) == (1, [1] * 3)


@pytest.mark.parametrize(("hours", "downloads"), [(11, 1), (13, 2), (-100, 2)])
def test_a_renewal_lasts_half_a_day_and_outlives_its_node_and_restarts(hours, downloads):
    restarts = (NodeFault(3, node, "mirror stops", 1) for node in (0, 2))
    events = Pull(0, 1, NAME), NodeFault(2, 1, "mirror stops"), *restarts, SkipTime(9, hours * 3600)

    assert run(*events, Pull(10, 2, NAME)) == (downloads, [1, 1])


def test_a_rate_limit_on_downloads_fails_no_pull():
    assert run(RegistryFault(0, 429, requests="downloads"), Pull(1, 1, NAME)) == (0, [1])


@pytest.mark.parametrize("registries", [WITH_TOKENS, (Registry(),)], ids=["tokens", "open"])
def test_a_failed_renewal_costs_its_node_one_attempt_and_does_not_count(registries):
    other = replace(APP, name="registry.test/other:v1")
    failing = RegistryFault(0, 503, 14, requests="downloads"), Pull(1, 1, NAME), Pull(13, 1, other.name)
    later = SkipTime(15, 120), Pull(16, 2, NAME)

    assert run(*failing, *later, images=(APP, other), registries=registries) == (1, [2, 1, 1])


@pytest.mark.parametrize("outage", [RegistryFault(0, "refuses"), DeclareOutage(0, 0, 60)], ids=repr)
def test_nothing_is_renewed_in_an_outage(outage):
    assert run(outage, Pull(2, 1, NAME)) == (0, [1])


def test_nothing_is_renewed_while_the_registry_is_slow_to_respond():
    assert run(RegistryFault(0, "late", delay=3), Pull(2, 1, NAME)) == (0, [1])


def test_a_pull_under_the_policy_cluster_is_not_renewed():
    assert run(Pull(0, 1, NAME), settings=(("resolve-policy", ".*=cluster"),)) == (0, [1])


@pytest.mark.parametrize(
    ("host", "cache", "downloads"),
    [
        ("docker.io", None, 0),
        ("registry.hub.docker.com", None, 0),
        ("docker.io", Cache("public"), 1),
        ("docker.io", Cache("dead"), 0),
        ("notdocker.io", None, 1),
    ],
    ids=str,
)
def test_docker_hub_is_left_out_if_it_would_respond(host, cache, downloads):
    image, registry = replace(APP, name=f"{host}/library/app:v1"), Registry(host, cache=cache)

    assert run(Pull(0, 1, image.name), images=(image,), registries=(registry,)) == (downloads, [1])
