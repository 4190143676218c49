"""`prefetch -l` lists the Nodes on the laptop, and runs on one of them."""

import json

import pytest

from fakes.kube_objects import node


@pytest.fixture(autouse=True)
def pools(cluster):
    pool_of = {"n1": "web", "n2": "gpu", "n3": "gpu", "n4": "windows"}
    cluster.set(nodes=[node(name, labels={"pool": pool}) for name, pool in pool_of.items()])


def test_a_selected_node_gets_the_names_of_all_selected_nodes(cluster, plugin):
    cluster.replace_command("import os, sys; print(os.environ['POD'], sys.argv[2])")

    pod, flag = plugin.run("prefetch", "r.io/app:v2", "-l", "pool=gpu").stdout.split()

    assert ("n2" in pod, flag) == (True, "--selected-nodes=n2,n3")


@pytest.mark.parametrize(("pool", "asked"), [("web", ["n1"]), ("gpu", [])])
def test_the_mirror_asks_only_selected_members(cluster, plugin, pool, asked):
    image = f"127.0.0.1:{cluster.port}/app:v2"

    result = plugin.run("prefetch", image, f"--selector=pool={pool}", "--nodes=2", "--json")

    assert [one["name"] for one in json.loads(result.stdout)["nodes"]] == asked


@pytest.mark.parametrize(
    ("flags", "rights", "code", "said"),
    [
        (["-l", ""], None, 2, "it is empty"),
        (["-l", "pool=none"], None, 1, "no node matches pool=none"),
        (["-l", "pool=windows"], None, 1, "no mirror runs on a node that matches"),
        (["-l", "pool=gpu", "--node=n1"], None, 1, "node n1 does not match pool=gpu"),
        (["-l", "pool=gpu"], [], 1, "you may not list nodes"),
    ],
)
def test_a_useless_selector_fails_before_any_node_is_asked(cluster, plugin, flags, rights, code, said):
    cluster.set(rights=rights)

    result = plugin.run("prefetch", "r.io/app:v2", *flags)

    assert (result.code, said in result.stderr) == (code, True), result.stderr
    assert not (cluster.directory / "session.pid").exists()
