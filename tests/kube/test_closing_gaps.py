"""An operator lists the gaps in outage cover, closes them, and loses the registry.

The tests share one release, in this order. The mirror's own image is in the registry that fails.
"""

import json

import pytest

from kube.objects import pod
from kube.private_images import RIGHT, WRONG, Pods, pull_secrets, push
from kube.release import IMAGE, NAME, NAMESPACE, Release
from kube.workstation import Workstation
from kubelab.cluster import holds_yet
from lab.process import CommandError, wait_until
from lab.registry import HOST

pytestmark = pytest.mark.timeout(1200)

ROTATED = {"username": RIGHT["username"], "password": "the-next-password"}
IMAGES = {name: f"{HOST}/gaps/{name}:v1" for name in ("api", "setup", "moved", "jobs")}
PUBLIC = f"{HOST}/public/gaps:v1"


@pytest.fixture(scope="module")
def cluster(new_cluster):
    with new_cluster(nodes=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def mirrors(cluster):
    install(cluster)
    return Release(cluster, IMAGE)


@pytest.fixture(scope="module")
def plugin(cluster, mirrors):
    with pull_secrets(cluster):
        workstation = Workstation(cluster, cluster.directory / "operator")
        yield workstation.laptop("kubectl", "spegel-gossip", "--context=admin")


def install(cluster, *values):
    return cluster.shell(" ".join([f"scripts/install {HOST}/{NAME}", *(f"--set '{one}'" for one in values)]))


def policy(name):
    return f"spegelGossip.resolvePolicies={{/gaps/={name}}}"


def workload(name, image, node, *, uses=None, namespace="shop", **spec):
    created = pod(name, image, node=node)
    created["metadata"]["namespace"] = namespace
    created["spec"] |= spec | ({"imagePullSecrets": [{"name": uses}]} if uses else {})
    return created


def workloads(node):
    setup = pod("", IMAGES["setup"], node="")["spec"]["containers"][0] | {"name": "setup"}
    return {
        "api": workload(f"api-{node}", IMAGES["api"], node, uses="right"),
        "twin": workload(f"twin-{node}", IMAGES["api"], node, uses="right"),
        "sidecar": workload(
            f"sidecar-{node}",
            IMAGES["moved"],
            node,
            uses="right",
            initContainers=[setup | {"restartPolicy": "Always"}],
        ),
        "account": workload(f"account-{node}", IMAGES["jobs"], node, serviceAccountName="jobs"),
        "public": workload(f"public-{node}", PUBLIC, node),
        "wrong": workload(f"wrong-{node}", IMAGES["api"], node, uses="wrong", namespace="blog"),
        "missing": workload(f"missing-{node}", IMAGES["api"], node, uses="missing", namespace="blog"),
    }


def start(cluster, *manifests):
    cluster.apply(*manifests)
    return [(one["metadata"]["name"], f"--namespace={one['metadata']['namespace']}") for one in manifests]


def wait_running(cluster, pods):
    def is_running(one):
        return cluster.get("pod", *one)["status"]["phase"] == "Running"

    for one in pods:
        wait_until(lambda one=one: holds_yet(lambda: is_running(one)), what=f"{one} to run", timeout=180)


def gaps(plugin, *flags):
    """Return the reasons for which the workloads lack cover, by their names."""
    result = plugin.run("cover", "--json", *flags)
    assert result.stdout, result.stderr
    found = {
        name.rpartition("-")[0]: f"{one['reason']}: {one['remedy']}"
        for one in json.loads(result.stdout)["images"]
        if not one["is_covered"] and one["namespace"] in {"shop", "blog"}
        for name in one["pods"]
    }
    assert result.code == 1 or not found
    return found


def set_secret(cluster, login):
    config = json.dumps({"auths": {HOST: login}})
    patch = json.dumps({"stringData": {".dockerconfigjson": config}})
    cluster.kubectl("patch", "secret", "right", "--namespace=shop", f"--patch={patch}")


def stored(cluster):
    return [sorted(node.ctr("images", "list", "--quiet").split()) for node in cluster.nodes]


def test_under_the_default_policy_the_list_names_the_value_that_is_needed(cluster, mirrors, plugin):
    for seed, name in enumerate(IMAGES, 1800):
        push(cluster, f"gaps/{name}", seed)
    push(cluster, "public/gaps", 1810)
    metadata = {"name": "jobs", "namespace": "shop"}
    secrets = [{"name": "right"}]
    cluster.apply(
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata, "imagePullSecrets": secrets}
    )
    *entitled, wrong, missing = workloads("n1").values()
    wait_running(cluster, start(cluster, *entitled))
    start(cluster, wrong, missing)
    mirrors.wait_covered(cluster.nodes[1], PUBLIC)

    def is_surveyed():
        return json.loads(plugin.run("images", "gaps/", "--json").stdout)["unknown"] == 0

    wait_until(is_surveyed, what="the images to be surveyed")
    found = gaps(plugin, "--namespace=shop")

    assert found.keys() == {"api", "twin", "sidecar", "account"}
    assert all("resolvePolicies" in words and "login" in words for words in found.values()), found


def test_one_command_earns_cover_for_each_pod_and_stores_nothing(cluster, plugin):
    install(cluster, policy("login"))
    push(cluster, "gaps/moved", 1811)
    assert gaps(plugin, "-A", "--dry-run").keys() == workloads("n1").keys() - {"public"}
    before = stored(cluster)
    cluster.registry.forget()

    result = plugin.run("cover", "--namespace=shop")

    assert result.code == 0, result.stdout + result.stderr
    assert "5 of 5 pods" in result.stdout
    assert result.stderr.count("earned cover") == len(IMAGES)
    assert (stored(cluster), cluster.registry.blob_bytes()) == (before, 0)


def test_a_rotated_secret_is_a_gap_until_the_command_runs_again(cluster, plugin):
    cluster.registry.tokens.login = tuple(ROTATED.values())
    set_secret(cluster, ROTATED)
    assert gaps(plugin, "--namespace=shop", "--dry-run").keys() == {"api", "twin", "sidecar", "account"}

    result = plugin.run("cover", "--all-namespaces")

    assert result.code == 1
    assert "check the password" in result.stdout, result.stdout
    assert "the pull secret missing does not exist" in result.stdout, result.stdout
    assert not any(one["password"] in result.stdout + result.stderr for one in (WRONG, ROTATED))


def test_in_the_outage_exactly_the_promised_pods_start_on_another_node(cluster, plugin):
    promised = workloads("n1").keys() - gaps(plugin, "-A", "--dry-run").keys()
    assert promised == {"api", "twin", "sidecar", "account", "public"}
    cluster.registry.stop()

    in_outage = gaps(plugin, "-A")
    replacements = workloads("n2")
    # The refused pods go first, because the kubelet does not pull an image that its node has.
    Pods(cluster).assert_refused(*start(cluster, *(replacements[name] for name in in_outage)))
    wait_running(cluster, start(cluster, *(replacements[name] for name in promised)))

    assert in_outage.keys() == {"wrong", "missing"}
    assert "the registry is down" in in_outage["wrong"]


def test_the_installer_keeps_the_mirrors_that_could_not_restart_in_the_outage(cluster, mirrors):
    cluster.registry.stop()
    before = {one["metadata"]["uid"] for one in mirrors.pods().values()}

    with pytest.raises(CommandError, match=r"--set image\.pullPolicy=IfNotPresent"):
        install(cluster, policy("fallback"), "image.pullPolicy=Always")

    assert {one["metadata"]["uid"] for one in mirrors.pods().values()} == before


def test_the_installer_changes_the_policy_in_the_outage(cluster, mirrors, plugin):
    cluster.registry.start()
    late = push(cluster, "gaps/late", 1812)
    wait_running(cluster, start(cluster, workload("late-n1", late, "n1", uses="right")))
    cluster.registry.stop()

    output = install(cluster, policy("fallback"))

    assert ("is not pushed" in output, "spegel-gossip is installed" in output) == (True, True), output
    wait_running(cluster, start(cluster, workload("late-n2", late, "n2")))


def test_a_node_that_joins_in_the_outage_does_not_hold_the_installer_back(cluster, mirrors):
    cluster.registry.start()
    (new,) = cluster.prepare_nodes()
    # Only the mirror's image is out of reach, because the node needs those of Kubernetes to become ready.
    cluster.registry.tokens.rule = lambda repository, _: 503 if repository == NAME else None
    cluster.start_nodes([new])

    output = install(cluster, policy("fallback"), "podLabels.changed=yes")

    assert "2 of 3 mirrors are up to date" in output, output
    ready = cluster.get("pods", "-n", NAMESPACE, "-l", "changed=yes", "--field-selector=status.phase=Running")
    assert {one["spec"]["nodeName"] for one in ready["items"]} == {"n1", "n2"}


HANGS = {"postStart": {"sleep": {"seconds": 3000}}}
FAILS = {"postStart": {"exec": {"command": ["/none"]}}}
NEVER_READY = {"tcpSocket": {"port": 9}, "periodSeconds": 2}
WAITS = {
    "deadline": (
        {"activeDeadlineSeconds": 25, "restartPolicy": "Never"},
        {"image": f"{HOST}/public/none:v1"},
    ),
    "hook": ({"terminationGracePeriodSeconds": 3600}, {"lifecycle": HANGS}),
    "failed-hook": ({}, {"lifecycle": FAILS}),
    "gate": ({"readinessGates": [{"conditionType": "example.com/attached"}]}, {}),
    "probe": ({}, {"readinessProbe": NEVER_READY}),
    "scheduler": ({"nodeName": "", "schedulerName": "absent"}, {}),
    "scheduling-gate": ({"nodeName": "", "schedulingGates": [{"name": "example.com/quota"}]}, {}),
}


@pytest.fixture(scope="module")
def waiting(cluster, plugin):
    image = push(cluster, "public/waits", 1813)
    pods = {name: workload(name, image, "n1", namespace="default", **one) for name, (one, _) in WAITS.items()}
    for name, (_, container) in WAITS.items():
        pods[name]["spec"]["containers"][0] |= container
    template = {"spec": pods["deadline"]["spec"] | {"activeDeadlineSeconds": None}}
    spec = {"activeDeadlineSeconds": 25, "template": template}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "report"}, "spec": spec}
    cluster.apply(*pods.values(), job)
    cluster.kubectl("wait", "--for=jsonpath={.status.active}=1", "job/report")
    (of_job,) = cluster.get("pods", "--selector=job-name=report")["items"]
    return {"job": of_job["metadata"]["name"]}


@pytest.mark.parametrize(
    ("name", "code", "words"),
    [
        ("deadline", 1, ("it has ended: DeadlineExceeded", "FAIL", "not found", "only a new pod")),
        ("job", 1, ("it has been deleted", "public/none:v1", "not found")),
        ("hook", 0, ("not waiting for an image", "its postStart hook has not returned")),
        ("failed-hook", 0, ("not waiting for an image", "postStart hook of container app has failed")),
        ("gate", 0, ("not waiting for an image", "readiness gate example.com/attached")),
        ("probe", 0, ("not waiting for an image", "Readiness probe failed")),
        ("scheduler", 1, ("its scheduler absent has not reported", "no image is the cause")),
        ("scheduling-gate", 1, ("scheduling gate example.com/quota", "no image is the cause")),
    ],
)
def test_why_names_what_a_pod_waits_for(plugin, waiting, name, code, words):
    answers = []

    def says_all():
        answers.append(plugin.run("why", waiting.get(name, name)))
        return all(one in answers[-1].stdout + answers[-1].stderr for one in words)

    try:
        wait_until(says_all, what=f"`why` to say {words}")
    except TimeoutError as error:
        error.add_note(str(answers[-1]))
        raise

    assert answers[-1].code == code
    assert "already on the node" not in answers[-1].stdout or code == 0
