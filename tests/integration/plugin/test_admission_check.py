import json

from fakes.kube_objects import mirror_pod


def test_doctor_warns_about_the_node_whose_pod_has_a_cpu_limit(cluster, plugin):
    limited = mirror_pod("n1")
    limited["spec"]["containers"][0]["resources"] = {"limits": {"cpu": "500m"}}
    cluster.set(pods=[limited, mirror_pod("n2")])
    cluster.replace_command(f"print({json.dumps({'findings': []})!r})")

    everywhere = plugin.run("doctor")

    assert everywhere.code == 0
    assert "admission: the mirror has a CPU limit of 500m on n1\n" in everywhere.stdout
    assert everywhere.stdout.splitlines()[-1].startswith("working, with warnings")
    for node, checks in {"n1": ["admission"], "n2": []}.items():
        report = json.loads(plugin.run("doctor", f"--node={node}", "--json").stdout)
        assert [one["check"] for one in report["findings"]] == checks
