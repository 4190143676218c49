import json

import pytest

from fakes.kube_objects import event, mirror_pod, node, workload
from kubectl_spegel_gossip.kubectl import Kubectl
from kubectl_spegel_gossip.target import SAMPLE_SIZE

PENDING = {"waiting": {"reason": "ContainerCreating"}}
ONE_NAMESPACE = [["pods", "spegel-gossip"], ["pods/exec", "spegel-gossip"]]


@pytest.fixture(autouse=True)
def commands_print_their_pod(cluster):
    cluster.replace_command("import os; print(os.environ['POD'], end='')")


def test_a_ready_mirror_is_found_in_any_namespace_among_other_programs_pods(cluster, plugin):
    foreign = mirror_pod("n0", release="other")
    foreign["spec"]["containers"][0]["env"] = []
    cluster.set(
        pods=[
            foreign,
            mirror_pod("n1", namespace="infra", state=PENDING),
            mirror_pod("n2", namespace="infra"),
        ]
    )

    assert plugin.run("status").stdout == "mirror-n2"


def test_rights_in_the_mirrors_namespace_are_enough(cluster, plugin):
    cluster.set(rights=ONE_NAMESPACE)

    assert plugin.run("--node", "n2", "status").stdout == "mirror-n2"


OWN = [["pods", "shop"], ["events", "shop"]]
MIRROR_RIGHT = "the right to list and exec into the mirror's pods would add where the bytes came from"


@pytest.mark.parametrize(
    ("rights", "waited", "note"),
    [
        (OWN, "40.0 s", MIRROR_RIGHT),
        ([*OWN, ["pods", ""]], "40.0 s", MIRROR_RIGHT),
        ([["list pods", "shop"], ["events", "shop"]], "40.0 s", MIRROR_RIGHT),
        (OWN[:1], "unknown", "the right to list events would add the waits"),
    ],
)
def test_why_tells_a_developer_what_their_rights_allow(cluster, plugin, rights, waited, note):
    pulled = event(40, "Pulled", 'Successfully pulled image "app:v1" in 40s (40s including waiting)')
    cluster.set(rights=rights, pods=[mirror_pod("n1"), workload("app:v1")], events=[pulled])

    result = plugin.run("why", "api", "-n", "shop")

    assert (result.code, result.stderr) == (0, "")
    assert f"waited: {waited}\n" in result.stdout
    assert result.stdout.splitlines()[-1].startswith(f"note: {note}")
    assert "mirror" not in result.stdout.rpartition("note:")[0]


def test_why_names_a_missing_pull_secret_of_a_running_pod(cluster, plugin):
    missing = event(0, "FailedToRetrieveImagePullSecret", "Unable to retrieve some image pull secrets (a, b)")
    cluster.set(rights=OWN, pods=[workload("app:v1")], events=[missing])

    result = plugin.run("why", "api", "-n", "shop")

    assert result.code == 0
    assert "warn  the kubelet did not find the pull secrets a and b\n" in result.stdout


def test_with_two_releases_it_asks_which_unless_a_flag_decides(cluster, plugin):
    cluster.set(
        pods=[mirror_pod("n1", namespace="a", release="old"), mirror_pod("n2", namespace="b", release="new")]
    )

    assert plugin.run("pause").sentence.endswith("add --release a/old or --release b/new")
    for flag in ("-nb", "--release=new", "--release=b/new", "--node=n2"):
        assert plugin.run("status", flag).stdout == "new-n2"


def test_a_release_without_pods_counts_too(cluster, plugin):
    template = mirror_pod("", release="new")
    cluster.set(daemonsets=[{"metadata": template["metadata"], "spec": {"template": template}}])

    assert plugin.run("pause").sentence.startswith("there are 2 releases")


@pytest.mark.parametrize("command", ["pause", "resume", "purge app:v1", "outage start ghcr.io"])
def test_a_command_that_changes_the_cluster_prints_its_context(plugin, command):
    assert plugin.run(*command.split(), "--json").stderr == "context prod, release spegel-gossip/mirror\n"


@pytest.mark.parametrize(
    ("facts", "command", "start"),
    [
        ({}, "status --context prd", "cannot choose a cluster (cannot locate context prd): set KUBECONFIG"),
        ({}, "status --context staging", "cannot reach https://staging.test:6443 of context staging (conn"),
        ({"pods": []}, "doctor", "spegel-gossip is not installed in context prod: install it"),
        ({}, "status -n shop", "spegel-gossip is not in namespace shop, but in spegel-gossip: omit -n"),
        ({}, "status --release x", "there is no release x: use --release spegel-gossip/mirror"),
        ({"rights": []}, "status", "you may not list pods in all namespaces of context prod: give"),
        ({"rights": ONE_NAMESPACE[:1]}, "status", "you may not create pods/exec in namespace spegel-gossip"),
        ({}, "status --node N2", "there is no node N2: did you mean n2?"),
        ({}, "doctor --node zeta", "there is no node zeta: `kubectl spegel-gossip members` lists"),
        ({}, "status --node=", "invalid value for '--node': it is empty"),
        (
            {"nodes": [node("n3")]},
            "status --node n3",
            "node n3 has no mirror pod: `kubectl spegel-gossip doc",
        ),
        (
            {"pods": [mirror_pod("n1", state=PENDING)]},
            "status",
            "no mirror of release spegel-gossip/mirror is",
        ),
        ({"pods": [workload("app")]}, "why api", "there is no pod api in namespace default: add -n shop"),
        (
            {"pods": [workload("app")]},
            "why apii -n shop",
            "there is no pod apii in namespace shop: did you m",
        ),
        ({"pods": [workload("app", node="")]}, "why api -n shop", "pod api has no node yet"),
        ({}, "why deploy/api", "'deploy/api' is not the name of a pod"),
    ],
)
def test_a_failure_is_one_sentence_with_the_next_step(cluster, plugin, facts, command, start):
    cluster.set(**facts)

    assert plugin.run(*command.split()).sentence.startswith(start)


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("d", ["dashboard", "doctor", ":4"]),
        ("outage st", ["start", "stop", ":4"]),
        ("images --at", ["--at-risk", ":4"]),
        ("status --node ", ["n1", "n2", ":4"]),
        ("--node=n2", ["n2", ":4"]),
        ("-n shop why ", ["api", ":4"]),
        ("why -n shop a", ["api", ":4"]),
        ("--context s", ["staging", ":4"]),
        ("--context staging status --node ", [":4"]),
        ("doctor --bundle ", [":0"]),
    ],
)
def test_completion_offers_commands_flags_nodes_and_pods(cluster, typed, offered):
    cluster.set(pods=[mirror_pod("n1"), mirror_pod("n2"), workload("app")])

    result = cluster.laptop("complete").run(*typed.split(" "))

    assert [line.partition("\t")[0] for line in result.stdout.splitlines()] == offered
    assert result.stderr == ""


@pytest.fixture
def listed(monkeypatch):
    """The nodes of all pods that kubectl has returned."""
    nodes, get = set(), Kubectl._get

    def record(kubectl, *arguments):
        output = get(kubectl, *arguments)
        if "pods" in arguments[0]:
            nodes.update(one["spec"]["nodeName"] for one in json.loads(output)["items"])
        return output

    monkeypatch.setattr(Kubectl, "_get", record)
    return nodes


@pytest.mark.parametrize(
    ("command", "nodes"),
    [
        ("status --node n2", {"n2"}),
        ("pause --node n2 --release mirror", {"n2"}),
        ("doctor --node n2", {"n2"}),
        ("doctor --cluster --node n2", {"n1", "n2"}),
        ("prefetch app:v1 --node n2 -l pool=gpu", {"n1", "n2"}),
    ],
)
def test_a_command_for_one_node_lists_only_that_nodes_mirror(cluster, plugin, listed, command, nodes):
    cluster.replace_command("")
    cluster.set(nodes=[node(name, labels={"pool": "gpu"}) for name in ("n1", "n2")])
    assert (plugin.run(*command.split()).code, listed) == (0, nodes)


MANY = [f"n{number:02}" for number in range(2 * SAMPLE_SIZE)]
OTHER = mirror_pod("z", release="other")


def daemonset_of(pod):
    return {"metadata": pod["metadata"], "spec": {"template": pod}}


@pytest.fixture
def large(cluster):
    pods = [mirror_pod(name) for name in MANY]
    cluster.set(pods=pods, nodes=[node(name) for name in MANY], daemonsets=[daemonset_of(pods[0])])
    return pods


@pytest.mark.parametrize("command", ["status", "pause", "images -n spegel-gossip", "doctor app:v1"])
def test_a_command_that_any_mirror_can_run_lists_only_a_few(large, plugin, listed, command):
    assert (plugin.run(*command.split()).stdout, len(listed)) == ("mirror-n00", SAMPLE_SIZE)


@pytest.mark.parametrize("command", ["doctor", "cover -n shop"])
def test_a_command_about_all_mirrors_lists_them_all(large, plugin, listed, command):
    plugin.run(*command.split())

    assert listed == set(MANY)


def test_completion_offers_every_node_of_a_large_cluster(cluster, large):
    assert cluster.laptop("complete").run("status", "--node", "").stdout.split() == [*MANY, ":4"]


def test_a_ready_mirror_is_found_behind_many_that_are_not(cluster, large, plugin):
    cluster.set(pods=[*(mirror_pod(name, state=PENDING) for name in MANY[:-1]), large[-1]])

    assert plugin.run("status").stdout == f"mirror-{MANY[-1]}"


@pytest.mark.parametrize("rights", [None, ONE_NAMESPACE], ids=["admin", "no right to list DaemonSets"])
def test_a_second_release_is_found_behind_a_large_one(cluster, large, plugin, rights):
    cluster.set(pods=[*large, OTHER], daemonsets=[daemonset_of(large[0]), daemonset_of(OTHER)], rights=rights)

    assert plugin.run("pause").sentence.startswith("there are 2 releases")
    assert plugin.run("pause", "--release=other").stdout == "other-z"


def test_a_server_with_a_path_gets_no_raw_request(cluster, large, plugin, listed):
    cluster.set(server_path="/k8s/clusters/c-1")

    assert (plugin.run("status").stdout, listed) == ("mirror-n00", set(MANY))


@pytest.mark.parametrize("output", ["Welcome", "[]", "{}", "[" * 100_000], ids=lambda text: text[:7])
def test_unexpected_output_from_kubectl_is_explained(plugin, monkeypatch, output):
    monkeypatch.setattr("kubectl_spegel_gossip.kubectl.Kubectl._get", lambda *_: output)

    result = plugin.run("status")

    assert result.code == 1
    assert "expected JSON" in result.stderr
