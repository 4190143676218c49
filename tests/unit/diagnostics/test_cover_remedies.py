"""A remedy's setting is read back as the installer, the settings file or the command line would read it."""

import json
import re
import shlex
import tomllib
from types import SimpleNamespace

import pytest

from spegel_gossip.diagnostics.cover import CoverGap
from spegel_gossip.diagnostics.cover_remedies import import_remedy, remedy_for
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.util.chart_values import CHART_ENVVAR, CHART_VALUES, CONFIG_ENVVAR, with_chart_values

APP, SECRET, OTHER = (Reference.parse(f"r.io:5000/{name}:latest") for name in ("app", "secret", "other"))


def settings(resolve=(), tags=()):
    return SimpleNamespace(
        resolve_policies=ResolvePolicies.parse(resolve), tag_policies=TagPolicies.parse(tags)
    )


def from_helm(remedy):
    words = shlex.split(re.search(r"`(--set-json .*?)`", remedy)[1])
    assert set(words[::2]) == {"--set-json"}
    values = {key: json.loads(value) for key, value in (word.split("=", 1) for word in words[1::2])}
    return {flag[2:]: values[key] for flag, key in CHART_VALUES.items() if key in values}


def from_file(remedy):
    assert "in /etc/mirror.toml" in remedy
    return tomllib.loads("\n".join(re.findall(r"`([a-z-]+ = .*?)`", remedy)))


def from_flags(remedy):
    words, lists = shlex.split(re.search(r"`(--.*?)`", remedy)[1]), {}
    for flag, value in zip(words[::2], words[1::2], strict=True):
        lists.setdefault(flag[2:], []).append(value)
    return lists


@pytest.fixture(params=["chart", "unit", "flags"])
def follow(request, monkeypatch):
    variable, read = {
        "chart": (CHART_ENVVAR, from_helm),
        "unit": (CONFIG_ENVVAR, from_file),
        "flags": ("UNRELATED", from_flags),
    }[request.param]
    monkeypatch.setenv(variable, "/etc/mirror.toml")

    def follow(remedy):
        assert with_chart_values(remedy) == remedy
        lists = read(remedy)
        return settings(lists.get("resolve-policy", ()), lists.get("tag-policy", ()))

    return follow


@pytest.mark.parametrize(
    ("gap", "rules", "policies"),
    [
        (CoverGap.PRIVATE, [], ["login", "login", "login"]),
        (CoverGap.PRIVATE, [r"/s\w{1,9}t'?$=registry"], ["login", "registry", "login"]),
        (CoverGap.PRIVATE, ["/app=public", "/secret=registry"], ["login", "registry", "public"]),
        (CoverGap.POLICY_REGISTRY, [".*=registry"], ["login", "registry", "registry"]),
        (CoverGap.UNSURVEYED, ["/secret=login"], ["fallback", "login", "fallback"]),
        (CoverGap.IMPORT, [".*=login"], ["cluster", "login", "login"]),
    ],
)
def test_a_remedy_gives_the_image_its_policy_and_keeps_the_other_rules(follow, gap, rules, policies):
    after = follow(remedy_for(gap, APP, settings(rules)))

    assert [after.resolve_policies.policy_of(name) for name in (APP, SECRET, OTHER)] == policies


@pytest.mark.parametrize("gap", [CoverGap.TAG_POLICY, CoverGap.IMPORT])
def test_a_remedy_opens_only_the_one_tag(follow, gap):
    after = follow(remedy_for(gap, APP, settings(tags=["/secret=fresh:10m", ":latest$=never"])))

    policies = [str(after.tag_policies.policy_of(name.tag_name)) for name in (APP, SECRET, OTHER)]
    assert policies == ["cluster", "fresh:600s", "never"]


def test_a_remedy_shares_each_of_several_imports(follow):
    after = follow(import_remedy([APP, OTHER], settings()))

    assert [after.resolve_policies.policy_of(one) for one in (APP, SECRET, OTHER)] == [
        "cluster",
        "public",
        "cluster",
    ]


def test_every_gap_has_a_remedy_that_names_no_flag_of_the_mirror_under_the_chart(monkeypatch):
    monkeypatch.setenv(CHART_ENVVAR, "true")
    remedies = {gap: remedy_for(gap, APP, settings()) for gap in CoverGap}

    assert [gap for gap in CoverGap if not remedies[gap]] == [CoverGap.NO_GAP]
    assert [flag for flag in CHART_VALUES for remedy in remedies.values() if flag in remedy] == []
