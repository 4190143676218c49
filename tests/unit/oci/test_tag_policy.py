import pytest

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.tag_policy import CLUSTER, NEVER, TagPolicies, TagPolicy

NGINX_LATEST = TagName("docker.io", "library/nginx", "latest")
NGINX_1_27 = TagName("docker.io", "library/nginx", "1.27")


def test_the_default_policy_is_cluster() -> None:
    assert TagPolicies().policy_of(NGINX_LATEST) == CLUSTER


def test_latest_is_fresh_by_default_and_operator_rules_take_precedence() -> None:
    default = TagPolicies.parse([])
    assert default.policy_of(NGINX_LATEST) == TagPolicy(30.0)
    assert default.policy_of(NGINX_1_27) == CLUSTER
    assert TagPolicies.parse([":latest$=cluster"]).policy_of(NGINX_LATEST) == CLUSTER


def test_the_first_matching_rule_wins() -> None:
    policies = TagPolicies.parse([":latest$=never", "nginx=fresh:5m", ":1.27$=never"])

    assert policies.policy_of(NGINX_LATEST) == NEVER
    assert policies.policy_of(NGINX_1_27) == TagPolicy(300.0)
    assert policies.policy_of(TagName("ghcr.io", "a/b", "c")) == CLUSTER


def test_an_expression_may_hold_an_equals_sign() -> None:
    assert TagPolicies.parse(["(?=.*nginx)=never"]).policy_of(NGINX_1_27) == NEVER


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        *(("30s", 30.0), ("5m", 300.0), ("12h", 43_200.0), ("7d", 604_800.0), ("1h30m", 5_400.0)),
        *(("30", 30.0), ("2592000", 2_592_000.0), ("0.5", 0.5), ("1.5h", 5_400.0), ("1 h 30 m", 5_400.0)),
        *(("30min", 1_800.0), ("1w", 604_800.0), ("2 Weeks", 1_209_600.0), ("1 day 2hrs", 93_600.0)),
        *(("3M", 180.0), ("45 seconds", 45.0), ("500ms", 0.5), ("1m500ms", 60.5)),
    ],
)
def test_a_duration_has_units(text: str, seconds: float) -> None:
    assert TagPolicies.parse([f".=fresh:{text}"]).policy_of(NGINX_1_27).max_age == seconds


@pytest.mark.parametrize(
    "rule",
    [
        "",
        "never",
        "=never",
        "nginx=",
        "nginx=always",
        "nginx=NEVER",
        "nginx=fresh",
        "nginx=fresh:",
        "nginx=fresh:1m5",
        "nginx=fresh:3months",
        "nginx=fresh:0s",
        "nginx=fresh:-5m",
        "nginx=fresh:1,5h",
        "nginx=fresh:30m1h",
        "nginx=fresh:9999999999s",
        "nginx=never:5m",
        "(=never",
        "(?a)(?u)x=never",
    ],
)
def test_a_malformed_rule_is_rejected_with_a_remedy(rule: str) -> None:
    with pytest.raises(ConfigError) as caught:
        TagPolicies.parse([rule])

    assert any(word in str(caught.value) for word in ("write for example", "give a pattern", "use never"))


def test_cluster_accepts_any_age_and_never_rejects_every_age() -> None:
    assert CLUSTER.accepts(0.0, 1e9)
    assert not NEVER.accepts(1e9, 1e9)
    assert NEVER.is_never
    assert not CLUSTER.is_never


def test_fresh_accepts_up_to_its_age() -> None:
    policy = TagPolicy(300.0)

    assert policy.accepts(1000.0, 1300.0)
    assert not policy.accepts(1000.0, 1300.5)
    assert policy.accepts(1010.0, 1000.0), "another node's clock may be ahead"
    assert not policy.accepts(0.0, 1e9), "an observation of unknown age is not fresh"
