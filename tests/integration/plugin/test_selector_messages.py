"""What `prefetch -l` says about nodes without a mirror, and when it cannot list the Nodes."""

from fakes.kube_objects import node


def test_nodes_that_are_left_out_on_purpose_are_skipped_with_the_reason(cluster, laptop):
    pool = {"pool": "gpu"}
    nodes = [
        node("n1", labels=pool),
        node("broken", labels=pool),
        node("tainted", labels=pool, taints=[{"key": "db", "effect": "NoSchedule"}]),
        node("unit", labels=pool | {"spegel-gossip/systemd": "true"}),
        node("windows", labels=pool | {"kubernetes.io/os": "windows"}),
    ]
    cluster.set(nodes=nodes)
    cluster.replace_command("import sys; print(sys.argv[2])")

    result = laptop.run("prefetch", "r.io/app:v2", "-l", "pool=gpu")

    assert (result.code, result.stdout) == (0, "--selected-nodes=broken,n1,unit\n")
    tainted, windows = result.stderr.splitlines()
    assert "tainted, where no mirror runs: it does not tolerate the node's taint db" in tainted
    assert "kubernetes.io/os=windows" in windows


def test_a_malformed_selector_gets_kubectls_reason(laptop):
    said = laptop.run("prefetch", "r.io/app:v2", "-l", "pool in (").sentence

    assert "`kubectl get nodes` failed in context prod: unable to parse requirement" in said
    assert "pods" not in said


def test_a_missing_right_is_spelt_as_in_rbac(cluster, laptop):
    cluster.set(rights=[["pods", "spegel-gossip"], ["pods/exec", "spegel-gossip"]])

    said = laptop.run("prefetch", "r.io/app:v2", "-l", "pool=gpu").sentence

    assert 'ClusterRole with the rule `{apiGroups: [""], resources: [nodes], verbs: [list]}`' in said
    assert "namespace" not in said
