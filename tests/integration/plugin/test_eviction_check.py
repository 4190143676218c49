"""`doctor` reads the kubelets' thresholds with the user's rights."""

import json

from fakes.kube_objects import kubelet

STRICT = kubelet({"imagefs.available": "15%"}, soft={"nodefs.available": "20Gi"})


def test_doctor_fails_for_a_node_that_evicts_above_the_floor_and_names_the_value(cluster, laptop):
    cluster.set(kubelets={"n1": STRICT, "n2": {}})

    text, one_node = laptop.run("doctor"), laptop.run("doctor", "--node=n1", "--json")

    assert (text.code, one_node.code) == (1, 1)
    assert "FAIL  eviction: what the mirror stores can cause evictions on n1\n" in text.stdout
    assert text.stdout.endswith("unhealthy: minFreeSpace needs attention\n")
    assert "15% free disk space on n2" in text.stderr
    (finding,) = (one for one in json.loads(one_node.stdout)["findings"] if one["check"] == "eviction")
    assert finding["remedy"] == "set the chart value spegelGossip.minFreeSpace to 21%"


def test_doctor_only_advises_a_lower_floor(cluster, laptop):
    cluster.set(kubelets=dict.fromkeys(["n1", "n2"], kubelet({"nodefs.available": "10%"})))

    result = laptop.run("doctor", "--json")

    assert "spegelGossip.minFreeSpace to 11%" in result.stderr
    assert "eviction" not in {one["check"] for one in json.loads(result.stdout)["findings"]}


def test_without_the_right_doctor_says_what_it_assumed(cluster, laptop):
    cluster.set(kubelets={"n1": STRICT}, rights=[["pods", "spegel-gossip"], ["pods/exec", "spegel-gossip"]])

    result = laptop.run("doctor")

    assert "15% free disk space on n1 and n2" in result.stderr
    assert "get nodes/proxy" in result.stderr
    assert "eviction" not in result.stdout


def report_from_mirrors(cluster, **facts):
    health = {"level": "ok", "checks": [], "findings": [], **facts}
    cluster.replace_command(f"print({json.dumps(health)!r})")


def test_a_mirror_that_stores_nothing_cannot_cause_evictions(cluster, plugin):
    cluster.set(kubelets={"n1": STRICT})
    report_from_mirrors(cluster, without_kept_layers=["n1"])

    result = plugin.run("doctor", "--json")

    assert (result.code, json.loads(result.stdout)["findings"]) == (0, [])


def test_a_minimum_reclaim_above_the_floor_is_only_a_warning(cluster, plugin):
    cluster.set(kubelets={"n1": kubelet({"imagefs.available": "10%"}, reclaim={"imagefs.available": "10%"})})
    report_from_mirrors(cluster)

    result = plugin.run("doctor", "--node=n1", "--json")

    assert result.code == 0
    assert "can prolong evictions" in result.stdout
    assert "below 10% free, and goes on until 20% is free" in result.stdout


def test_an_early_collection_is_a_warning_only_for_a_node_with_an_import(cluster, plugin):
    cluster.set(kubelets=dict.fromkeys(["n1", "n2"], kubelet({}, imageGCHighThresholdPercent=55)))
    report_from_mirrors(cluster, with_unpinned_imports=["n2"])

    result = plugin.run("doctor")

    assert result.code == 0
    assert "remove imported images on n2" in " ".join(result.stdout.split())
