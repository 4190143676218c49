import importlib
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import prometheus_client
import pytest
import yaml
from prometheus_client.registry import CollectorRegistry

import spegel_gossip
from deploy.rendered import CHART, DASHBOARD
from spegel_gossip.diagnostics.status.metrics import FindingsCollector
from spegel_gossip.membership.gossip.metrics import GossipCollector, GossipStatus
from spegel_gossip.swim.introspection import SwimCounters
from spegel_gossip.util.findings import Check

ALERTS = CHART / "alerts" / "spegel-gossip.yaml"
OPERATIONS = CHART.parents[1] / "docs" / "operations.md"
NAME = re.compile(r"spegel_gossip_[a-z_]+")
ENDINGS = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "_sum", "_count"]}


def exported() -> set[str]:
    """Return the names of all metrics that a node exports."""
    root = Path(spegel_gossip.__file__).parent
    for path in root.rglob("*.py"):
        if "prometheus_client" in path.read_text():
            importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
    membership = CollectorRegistry()
    empty = GossipStatus(
        members=[], tcp_blocked=0, local_health=0, queue_length=0, streams_open=0, counters=SwimCounters()
    )
    membership.register(GossipCollector(lambda: empty))
    membership.register(FindingsCollector(list))
    families = [*prometheus_client.REGISTRY.collect(), *membership.collect()]
    return {family.name + ending for family in families for ending in ENDINGS.get(family.type, [""])}


def test_alerts_and_dashboard_use_only_exported_metrics() -> None:
    named = set(NAME.findall(ALERTS.read_text())) | set(NAME.findall(DASHBOARD.read_text()))

    assert named - exported() == set()
    assert len(named) > 15


def test_the_alert_rules_are_valid(promtool: Callable[..., subprocess.CompletedProcess[str]]) -> None:
    done = promtool("check", "rules", str(ALERTS))

    assert done.returncode == 0, done.stdout + done.stderr


A, B = {"node": "a", "instance": "a"}, {"node": "b", "instance": "b"}


def pulls(source: str, size: str, *, seconds: int) -> list[tuple[str, str, dict[str, str]]]:
    """Return the series of one pull of 100 bytes every minute."""
    steps = {"duration_seconds_count": 1, "duration_seconds_sum": seconds, "bytes_total": 100}
    labels = {**A, "source": source, "size": size}
    return [(f"spegel_gossip_pull_{name}", f"0+{step}x300", labels) for name, step in steps.items()]


# For each alert, series that fire it for node a but not node b. An alert without a node label covers both.
SERIES = {
    "SpegelGossipDown": [("up", "0x300", A), ("up", "1x300", B)],
    "SpegelGossipSplit": [("spegel_gossip_members", "1x300", A), ("spegel_gossip_members", "2x300", B)],
    "SpegelGossipMemberDead": [
        ("spegel_gossip_build_info", "1x300", A),
        ("spegel_gossip_build_info", "1x300", B),
        ("spegel_gossip_member_dead_seconds", "0x150 0+60x150", {**A, "member": "c"}),
        ("spegel_gossip_member_dead_seconds", "0x150 0+60x150", {**B, "member": "c"}),
        # Only node a reports d as dead, and node a may itself be partitioned.
        ("spegel_gossip_member_dead_seconds", "0x150 0+60x150", {**A, "member": "d"}),
    ],
    "SpegelGossipNodeTainted": [
        ("spegel_gossip_startup_taint_stuck", "1x300", {**watcher, "tainted_node": "c"}) for watcher in (A, B)
    ],
    "SpegelGossipStoreUnreadable": [
        ("spegel_gossip_store_connected", "0x300", A),
        ("spegel_gossip_store_connected", "1x300", B),
    ],
    "SpegelGossipHostsBlocked": [
        ("spegel_gossip_hosts_blocked", "2x300", A),
        ("spegel_gossip_hosts_blocked", "0x300", B),
    ],
    "SpegelGossipHostsNotWritten": [
        ("spegel_gossip_hosts_failures_total", "0+1x300", A),
        ("spegel_gossip_hosts_failures_total", "7x300", B),
    ],
    "SpegelGossipStrangers": [
        ("spegel_gossip_wire_requests_refused_total", "0+60x300", A),
        ("spegel_gossip_wire_requests_refused_total", "0+1x300", B),
    ],
    "SpegelGossipRegistryFallback": [
        ("spegel_gossip_registry_fallbacks_total", "0+1x300", {**A, "reason": "outage"}),
        ("spegel_gossip_registry_fallbacks_total", "0+1x300", {**B, "reason": "import", "job": "other"}),
    ],
    "SpegelGossipUnderReplicated": [
        ("spegel_gossip_under_replicated_images", "2x300", A),
        ("spegel_gossip_under_replicated_images", "0x300", B),
    ],
    "SpegelGossipCoverLost": [
        ("spegel_gossip_uncovered_images", values, {**node, "reason": reason, "policy": policy})
        for values, node, reason, policy in [
            # Node b takes over the count.
            ("2x230 stale", A, "no-login", "login"),
            ("_x233 2x60", B, "no-login", "login"),
            # A default install, gaps by design, and a gap that is new:
            ("9x300", A, "private", "public"),
            ("9x300", A, "incomplete", "public"),
            ("9x300", A, "policy-registry", "registry"),
            ("9x300", A, "import", "login"),
            ("9x300", A, "sandbox", "login"),
            ("9x300", A, "unreachable", "login"),
            ("9x300", A, "tag-policy", "cluster"),
            ("0x225 1x75", A, "platform", "fallback"),
        ]
    ],
    "SpegelGossipPeersSlower": [
        ("spegel_gossip_peer_pull_time_ratio", "2x300", {**A, "size": "1GB+"}),
        # Within the margin, too small, and different images:
        ("spegel_gossip_peer_pull_time_ratio", "1.3x300", {**A, "size": "100MB-1GB"}),
        ("spegel_gossip_peer_pull_time_ratio", "20x300", {**A, "size": "0-10MB"}),
        *pulls("peers", "10MB-100MB", seconds=20),
        *pulls("registry", "10MB-100MB", seconds=1),
    ],
    "SpegelGossipSlow": [
        ("spegel_gossip_loop_lateness_seconds_bucket", "0+9x300", {**A, "le": "0.5"}),
        ("spegel_gossip_loop_lateness_seconds_bucket", "0+20x300", {**A, "le": "2"}),
        ("spegel_gossip_loop_lateness_seconds_bucket", "0+20x300", {**A, "le": "+Inf"}),
        ("spegel_gossip_loop_lateness_seconds_bucket", "0+20x300", {**B, "le": "0.5"}),
        ("spegel_gossip_loop_lateness_seconds_bucket", "0+20x300", {**B, "le": "+Inf"}),
    ],
}
LABELS = {
    "SpegelGossipNodeTainted": {"tainted_node": "c"},
    "SpegelGossipPeersSlower": {"size": "1GB+"},
    "SpegelGossipCoverLost": {"reason": "no-login"},
    "SpegelGossipRegistryFallback": {},
    "SpegelGossipSplit": {"node": "a"},
    "SpegelGossipMemberDead": {"member": "c"},
    "SpegelGossipStrangers": {"node": "a"},
    "SpegelGossipSlow": {"node": "a"},
}
"""The expected labels of an alert besides `job`, where they differ from the labels of its series."""

BYSTANDERS = [
    ("up", "0x300", {**A, "job": "kubelet"}),
    *(
        (name, values, {"cluster": "healthy", "node": node, "instance": node, "replica": replica})
        for name, values in {
            "up": "1x300",
            "spegel_gossip_build_info": "1x300",
            "spegel_gossip_members": "3x300",
        }.items()
        for node in "abc"
        for replica in "01"
    ),
]
"""A foreign target that is down, and a healthy cluster that two replicas of Prometheus scrape."""


def rules() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
    return found


def series(name: str, values: str, labels: dict[str, str]) -> dict[str, str]:
    state = {"state": "alive"} if name == "spegel_gossip_members" else {}
    text = ",".join(f'{key}="{item}"' for key, item in {"job": "spegel-gossip", **state, **labels}.items())
    return {"series": f"{name}{{{text}}}", "values": values}


def promtool_test(rule: dict[str, Any], installations: list[dict[str, str]]) -> dict[str, Any]:
    """Return a test in which the alert fires for each installation's node a, at the end of four hours."""
    name, labels = rule["alert"], {}
    check = re.search(r'check="([a-z-]+)"', rule["expr"])
    if check is not None:
        labels = {"check": check[1]}
        failing, harmless = ("2x300", "1x300") if "== 2" in rule["expr"] else ("1x300", "0x300")
        given = [("spegel_gossip_check", failing, A | labels), ("spegel_gossip_check", harmless, B | labels)]
    else:
        given = SERIES[name]
    expected = {"job": "spegel-gossip", **rule["labels"], **labels, **LABELS.get(name, A)}
    given = [(metric, values, own | where) for metric, values, own in given for where in installations]
    alerts = [{"exp_labels": expected | where} for where in installations]
    return {
        "interval": "1m",
        "input_series": [series(*item) for item in [*given, *BYSTANDERS]],
        "alert_rule_test": [
            {"alertname": name, "eval_time": "0m", "exp_alerts": []},
            {"alertname": name, "eval_time": "4h", "exp_alerts": alerts},
        ],
    }


@pytest.mark.parametrize(
    "installations",
    [[{}], [{"cluster": "east"}, {"cluster": "west"}], [{"namespace": "one"}, {"namespace": "two"}]],
    ids=["unlabelled", "clusters", "namespaces"],
)
def test_each_alert_fires_only_for_the_affected_node(promtool, tmp_path, installations):
    check_alerts(promtool, tmp_path, [promtool_test(rule, installations) for rule in rules()])


def check_alerts(promtool, directory, tests, *, every="10m"):
    # Remove the annotations, which promtool would otherwise compare too.
    bare = [{key: value for key, value in rule.items() if key != "annotations"} for rule in rules()]
    (directory / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "all", "rules": bare}]}))
    file = {"rule_files": ["rules.yaml"], "evaluation_interval": every, "tests": tests}
    (directory / "tests.yaml").write_text(yaml.safe_dump(file))

    done = promtool("test", "rules", str(directory / "tests.yaml"))

    assert done.returncode == 0, done.stdout + done.stderr


def after_an_hour(alert, given, expected):
    alerts = [{"exp_labels": labels} for labels in expected]
    return {
        "interval": "1m",
        "input_series": [series(*item) for item in given],
        "alert_rule_test": [{"alertname": alert, "eval_time": "1h", "exp_alerts": alerts}],
    }


STOPPED = ("spegel_gossip_build_info", "1x30 stale", A)
WARNING = {"severity": "warning"}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([STOPPED, *BYSTANDERS], [WARNING | {"job": "spegel-gossip"}]),
        ([STOPPED, ("up", "1x30 0x30", A)], [WARNING | {"job": "spegel-gossip"} | A]),
        ([STOPPED, ("spegel_gossip_build_info", "1x60", B)], []),
        ([("up", "1x60", {"job": "kubelet"})], [WARNING]),
        ([("spegel_gossip_build_info", "1x60", {"job": "pods"})], []),
    ],
    ids=["all vanished", "target remains", "one node removed", "never scraped", "other job name"],
)
def test_an_alert_fires_once_if_no_mirror_reports(promtool, tmp_path, given, expected):
    check_alerts(promtool, tmp_path, [after_an_hour("SpegelGossipDown", given, expected)], every="1m")


@pytest.mark.parametrize(
    ("started_at", "expected"),
    [(2970, [{"severity": "info", "job": "spegel-gossip"}]), (0, [])],
    ids=["new node", "old node"],
)
def test_fallbacks_before_the_first_scrape_count_only_on_a_new_node(promtool, tmp_path, started_at, expected):
    given = [
        ("spegel_gossip_registry_fallbacks_total", "_x50 3x10", A | {"reason": "outage"}),
        ("process_start_time_seconds", f"_x50 {started_at}x10", A),
    ]

    check_alerts(
        promtool, tmp_path, [after_an_hour("SpegelGossipRegistryFallback", given, expected)], every="1m"
    )


def test_each_alert_has_a_runbook_and_each_check_a_section() -> None:
    headings = set(re.findall(r"^### (.+)$", OPERATIONS.read_text(), re.MULTILINE))
    runbooks = {rule["alert"]: rule["annotations"]["runbook_url"].partition("#") for rule in rules()}

    assert {
        alert for alert, (page, _, _) in runbooks.items() if not page.endswith("/docs/operations.md")
    } == set()
    assert {anchor for _, _, anchor in runbooks.values()} <= {
        one.lower().replace(" ", "-") for one in headings
    }
    assert {check.value for check in Check} <= headings


def test_the_manual_lists_each_alert() -> None:
    listed = re.findall(r"[|,] `(SpegelGossip\w+)`", OPERATIONS.read_text())

    assert sorted(listed) == sorted(rule["alert"] for rule in rules())
