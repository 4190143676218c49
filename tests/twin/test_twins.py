"""The fixed scenarios and seeds. Those that CI runs judge results and counts, but not time."""

import pytest

from lab.absent import not_run
from lab.cluster import missing_for_lab
from lab.containerd import NEWEST, OLDEST, ContainerdMissingError
from twin import examples, queues
from twin.draw import draw
from twin.scenario import Scenario
from twin.verdict import describe, judge

LONG_EXAMPLES = (
    "blocked_images",
    "blocked_tag_hidden_from_guests",
    "cache_before_docker_hub",
    "distant_cache_before_a_wrong_default",
    "gateway_for_a_login",
    "gateway_for_an_address_or_a_certificate",
    "header_that_has_left_the_file",
    "long_waits",
    "lookup_timeout_on_k3s",
    "lost_route",
    "lost_storage",
    "moved_behind_a_failing_cache",
    "moved_behind_an_empty_cache",
    "moved_registry_returns",
    "moved_token_service",
    "outages_with_more_hosts",
    "own_logins",
    "public_cache_before_docker_hub",
    "refusal_and_then_a_rate_limit",
    "transient_error_after_a_move",
    "unused_token_service",
    "web_page_for_a_digest",
)
SLOT_EXAMPLES = (
    "one_download",
    "six_downloads_in_the_transfer_service",
    "ten_downloads",
    "unlimited_downloads",
)
TIMED_EXAMPLES = (
    "lost_uplink",
    "notice_for_many_repositories",
    "one_broken_repository",
    "recovery_from_errors",
    "recovery_from_errors_after_a_move",
    "recovery_from_timeouts",
    "recovery_from_timeouts_after_a_move",
    "slow_after_a_rate_limit",
)


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


def assert_alike(scenario, version, *, judges_time=False, policy="fallback"):
    """Most examples test the detection of an outage with private images, which `fallback` covers."""
    if reason := missing_for_lab():
        not_run(reason)
    try:
        verdict = judge(scenario.under(policy), version, judges_time=judges_time)
    except ContainerdMissingError as error:
        not_run(str(error))
    assert verdict.pulls
    assert not verdict.failures, "\n".join(describe(verdict.failures))


@pytest.mark.parametrize(("version", "seed"), [matrix(NEWEST, 1), (NEWEST, 2), matrix(OLDEST, 3)])
def test_drawn_pulls_differ_only_by_listed_exceptions(version, seed):
    assert_alike(draw(seed, is_quick=True), version, policy="public")


@pytest.mark.parametrize(
    ("version", "name"),
    [
        *((NEWEST, name) for name in ("outages", "moved_registries", "mistakes", "schemes")),
        (NEWEST, "authorization_header"),
        matrix(NEWEST, "header_in_a_drop_in"),
        (NEWEST, "busy_registry"),
        matrix(OLDEST, "busy_registry"),
        matrix(NEWEST, "decoys"),
        matrix(OLDEST, "decoys"),
        matrix(NEWEST, "blocked_tag_beside_docker_hub"),
        matrix(OLDEST, "outages_with_odd_hosts_files"),
        matrix(NEWEST, "outages_with_odd_hosts_files"),
        (NEWEST, "own_user_agent"),
        (NEWEST, "expired_secret"),
        matrix(NEWEST, "wrong_own_login"),
        (OLDEST, "mistakes"),
        *(matrix(NEWEST, name) for name in SLOT_EXAMPLES),
        *(matrix(OLDEST, name) for name in ("outages", "moved_registries", "schemes", "own_user_agent")),
        *(matrix(version, name) for version in (NEWEST, OLDEST) for name in LONG_EXAMPLES),
    ],
)
def test_known_faults_stay_fixed(version, name):
    assert_alike(getattr(examples, name), version)


@pytest.mark.parametrize(
    ("version", "name"),
    [
        (NEWEST, "private_images"),
        matrix(NEWEST, "private_addresses"),
        matrix(OLDEST, "private_images"),
        *(matrix(version, "latest_word") for version in (NEWEST, OLDEST)),
        *(matrix(NEWEST, name) for name in ("outages", "moved_registries", "outages_with_more_hosts")),
    ],
)
def test_by_default_only_public_images_have_cover(version, name):
    assert_alike(getattr(examples, name), version, policy="public")


@pytest.mark.parametrize("version", [NEWEST, matrix(OLDEST)])
def test_an_outage_is_proved_once_and_only_by_real_evidence(version):
    scenarios = (
        queues.thirty_pods,
        queues.status_without_phrase,
        queues.slow_error_after_a_move,
        queues.notice_and_then_a_rate_limit,
    )
    assert_alike(Scenario(tuple(story for one in scenarios for story in one.stories)), version)


@pytest.mark.matrix
@pytest.mark.parametrize("name", ["silent_second_cache", "cache_behind_a_proxy"])
def test_a_cache_that_the_mirror_cannot_reach_delays_no_pull(name):
    assert_alike(getattr(examples, name), NEWEST, judges_time=True)


@pytest.mark.matrix
def test_a_web_page_for_a_digest_that_the_node_has_is_covered_on_the_first_retry():
    assert_alike(examples.web_page_for_a_digest_on_the_node, NEWEST, judges_time=True)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("version", "name"), [*((NEWEST, name) for name in TIMED_EXAMPLES), ("2.1.9", "full_download_slots")]
)
def test_cover_begins_and_ends_in_time(version, name):
    assert_alike(getattr(queues, name), version, judges_time=True)
