"""The registry that resolves a pull also sends its manifests, so it can block the image and sees its use."""

from dataclasses import replace

import pytest

from simulation.oracle import judge
from simulation.scenario import (
    DAY,
    DeclareOutage,
    Expire,
    Image,
    Node,
    Pull,
    Registry,
    RegistryFault,
    Scenario,
    SkipTime,
    layers,
)
from simulation.verdict import FAILED, WRONG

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
    assert run(*A_WEEK_LATER, nodes=4, images=(NEW,), can_redirect=can_redirect) == (4, [1] * 4)


def test_with_manifests_from_peers_the_registry_deletes_it():
    scenario = Scenario((Node(),) * 4, (NEW,), A_WEEK_LATER, settings=(("renew-manifests", "false"),))

    assert [(one.rule, "not found" in one.text) for one in judge(scenario).findings] == [(FAILED, True)]


@pytest.mark.parametrize("image", [APP, NEW], ids=["held", "new"])
def test_each_node_of_a_herd_downloads_its_own_manifests(image):
    assert run(*(Pull(0, node, NAME) for node in range(1, 5)), nodes=5, images=(image,)) == (4, [1] * 4)


def test_layers_come_from_peers_although_the_mirror_sees_no_manifest():
    events = Pull(0, 0, NAME), Pull(3, 1, NAME)

    assert run(*events, images=(NEW,)) == (2, [1, 1])


BLOCKED = replace(APP, blocked_with=412)
TWO_PODS = (Pull(3, 1, NAME, has_login=True, retries=1),) * 2
BLOCK = Scenario((Node(), Node()), (BLOCKED,), TWO_PODS, WITH_TOKENS, age=3)
BLOCKS = {
    "two pods": BLOCK,
    "several secrets": replace(BLOCK, events=tuple(Pull(turn / 2, 1, NAME, retries=0) for turn in range(5))),
    "403 for a private image": replace(BLOCK, images=(replace(APP, blocked_with=403, is_private=True),)),
    "no redirect": replace(BLOCK, can_redirect=False),
    "policy registry": replace(BLOCK, settings=(("resolve-policy", ".*=registry"),)),
    "warm image": replace(BLOCK, settings=(("warm", ".*"), ("spare-budget", "1GiB")), age=20),
    "slow registry": replace(BLOCK, events=(RegistryFault(0, "late", delay=3), TWO_PODS[0])),
    "guests fail": replace(BLOCK, events=(RegistryFault(0, 503, requests="anonymous"), *TWO_PODS)),
}


@pytest.mark.parametrize("name", BLOCKS)
def test_a_blocked_image_stays_blocked(name):
    verdict = judge(BLOCKS[name])

    errors = {one.error for attempts in verdict.mirrored.pulls.values() for one in attempts}
    assert errors == {f"status {BLOCKS[name].images[0].blocked_with if BLOCKS[name].can_redirect else 502}"}
    assert verdict.findings == []


def test_with_manifests_from_peers_a_pod_gets_a_blocked_image():
    verdict = judge(replace(BLOCK, settings=(("renew-manifests", "false"),)))

    assert {one.rule for one in verdict.findings} == {WRONG}


def test_a_rate_limit_on_downloads_fails_no_pull():
    assert run(RegistryFault(0, 429, requests="downloads"), Pull(1, 1, NAME)) == (0, [1])


@pytest.mark.parametrize("is_private", [False, True], ids=["public", "private"])
def test_a_rate_limit_on_downloads_fails_no_pull_if_the_check_is_slow(is_private):
    faults = (
        RegistryFault(0, 429, requests="downloads"),
        RegistryFault(0, "late", requests="check", delay=1.5),
    )
    images = (replace(APP, is_private=is_private),)
    settings = (("resolve-policy", ".*=fallback"),) * is_private

    assert run(*faults, Pull(1, 1, NAME, has_login=True), images=images, settings=settings) == (0, [1])


def test_by_default_repeated_downloads_of_a_private_manifest_are_not_covered():
    """No probe can tell their rate limit from a block."""
    events = RegistryFault(0, 429, requests="downloads"), Pull(1, 1, NAME, has_login=True, retries=0)
    verdict = judge(Scenario((Node(),) * 3, (replace(APP, is_private=True),), events, WITH_TOKENS, age=3))

    assert [one.error for attempts in verdict.mirrored.pulls.values() for one in attempts] == ["status 429"]


@pytest.mark.parametrize("registries", [WITH_TOKENS, (Registry(),)], ids=["tokens", "open"])
@pytest.mark.parametrize(("fault", "can_redirect"), [(503, True), (429, False)])
def test_peers_cover_the_retry_if_only_downloads_fail(registries, fault, can_redirect):
    events = RegistryFault(0, fault, requests="downloads"), Pull(1, 1, NAME)

    assert run(*events, registries=registries, can_redirect=can_redirect) == (0, [2])


@pytest.mark.parametrize("registries", [WITH_TOKENS, (Registry(),)], ids=["tokens", "open"])
@pytest.mark.parametrize(("fault", "can_redirect"), [(502, True), (503, True), (429, False)])
def test_peers_cover_the_retry_if_only_tags_still_work(registries, fault, can_redirect):
    events = RegistryFault(0, fault, requests="digests"), Pull(1, 1, NAME)

    assert run(*events, registries=registries, can_redirect=can_redirect) == (0, [2])


def test_two_repositories_with_one_digest_are_covered_on_the_first_retry():
    staging = replace(APP, name="registry.test/staging/app:v1", copy_of=NAME)
    events = RegistryFault(0, 503, requests="downloads"), Pull(1, 1, NAME), Pull(2, 1, staging.name)

    assert run(*events, images=(APP, staging)) == (0, [2, 2])


@pytest.mark.parametrize("turn", [0.3, 1.5])
@pytest.mark.parametrize("is_private", [False, True], ids=["public", "private"])
def test_a_herd_shares_the_manifests_that_the_registry_sends_to_one_client_at_a_time(turn, is_private):
    pulls = (Pull(0, node, NAME, has_login=True) for node in range(4))
    registries = (Registry(has_logins=True, manifest_turn=turn),)
    scenario = Scenario((Node(),) * 4, (replace(NEW, is_private=is_private),), (*pulls,), registries, age=3)
    verdict = judge(replace(scenario, settings=(("resolve-policy", ".*=login"),) * is_private))

    assert [[bool(one.digest) for one in pull] for pull in verdict.mirrored.pulls.values()] == [[True]] * 4
    assert verdict.findings == []


IGNORES_LOGINS = (Registry(has_logins=True, ignores_redirected_logins=True),)


@pytest.mark.parametrize("delay", [0, 0.1, 0.15, 0.2, 0.25])
def test_a_block_holds_if_redirects_lose_the_login(delay):
    """The second pod's name can arrive between the first pod's name and its download."""
    pods = TWO_PODS[0], Pull(3 + delay, 1, NAME, retries=1)
    images = (replace(BLOCKED, is_private=True),)
    verdict = judge(replace(BLOCK, images=images, events=pods, registries=IGNORES_LOGINS))

    assert not any(one.digest for attempts in verdict.mirrored.pulls.values() for one in attempts)


def test_the_registry_sends_the_manifests_if_redirects_lose_the_login():
    images = (replace(APP, is_private=True),)

    assert run(Pull(1, 1, NAME, has_login=True), images=images, registries=IGNORES_LOGINS) == (1, [1])


def test_a_failed_download_does_not_delay_the_cover_of_a_later_rate_limit():
    limits = RegistryFault(0, 429, requests="downloads"), RegistryFault(5, 429, requests="manifests")

    assert run(*limits, Pull(1, 1, NAME), can_redirect=False) == (0, [3])


@pytest.mark.parametrize("outage", [RegistryFault(0, "refuses"), DeclareOutage(0, 0, 60)], ids=repr)
def test_peers_send_the_manifests_in_an_outage(outage):
    assert run(outage, Pull(2, 1, NAME)) == (0, [1])


def test_a_pull_under_the_policy_cluster_gets_its_manifests_from_peers():
    assert run(Pull(0, 1, NAME), settings=(("resolve-policy", ".*=cluster"),)) == (0, [1])
