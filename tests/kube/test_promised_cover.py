"""What `cover` promises to a canary holds in an outage, and Prometheus notices when cover is missing.

The tests share one release, in this order. Node n3 has no mirror.
"""

import json
import re
from contextlib import ExitStack

import pytest
import yaml

from deploy.prometheus import running_prometheus
from deploy.rendered import CHART
from kube.company import mesh_in
from kube.objects import daemon_set, deployment, pod
from kube.private_images import RIGHT, Pods, pull_secrets, push
from kube.release import IMAGE, NAME, Release
from kube.workstation import Workstation
from kubelab.platforms import POLICY_FLAGS
from kubelab.runtime import PAUSE_IMAGE
from lab.node import PEER_PORT, STATUS_PORT
from lab.process import wait_until
from lab.registry import HOST

pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(1200)]

ALERT = 'ALERTS{alertname="SpegelGossipCoverLost"%s}'
IMAGES = {name: f"{HOST}/promised/{name}:v1" for name in ("api", "nightly", "idle")}
ROTATED = RIGHT | {"password": "the-next-password"}
SHOP, BLOG = "--namespace=shop", "--namespace=blog"


@pytest.fixture(scope="module")
def cluster(new_cluster):
    with new_cluster(nodes=3, api_server_flags=POLICY_FLAGS) as cluster:
        cluster.kubectl("label", "node", "n1", "n2", "spegel-gossip=on")
        install(cluster, "--set nodeSelector.spegel-gossip=on")
        yield cluster


@pytest.fixture(scope="module")
def plugin(cluster):
    with pull_secrets(cluster):
        workstation = Workstation(cluster, cluster.directory / "operator")
        yield workstation.laptop("kubectl", "spegel-gossip", "--context=admin")


@pytest.fixture(scope="module")
def query(cluster, tmp_path_factory):
    """Asks a Prometheus that has the chart's alert, but waits for 5 s instead of 30 min."""
    directory = tmp_path_factory.mktemp("prometheus")
    (group,) = yaml.safe_load((CHART / "alerts" / "spegel-gossip.yaml").read_text())["groups"]
    rules = [rule | {"for": "5s"} for rule in group["rules"] if rule["alert"] in ALERT]
    (directory / "rules.yaml").write_text(yaml.safe_dump({"groups": [group | {"rules": rules}]}))
    targets = [f"{node.namespace.host}:{STATUS_PORT}" for node in cluster.nodes[:2]]
    config = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
        "rule_files": ["rules.yaml"],
        "scrape_configs": [{"job_name": NAME, "static_configs": [{"targets": targets}]}],
    }
    with ExitStack() as stack:
        with cluster.workstation.entered():
            prometheus = stack.enter_context(running_prometheus(directory, config))

        def query(expression):
            with cluster.workstation.entered():
                return prometheus.values(expression)

        yield query


def install(cluster, options):
    cluster.shell(f"scripts/install {HOST}/{NAME} {options}")


def in_shop(created, pod_spec):
    created["metadata"]["namespace"] = "shop"
    pod_spec["imagePullSecrets"] = [{"name": "right"}]
    return created


def templates():
    """A CronJob between its runs, and a Deployment that is scaled to zero. Both would run on n2."""
    nightly = pod("", IMAGES["nightly"], node="n2")["spec"] | {"restartPolicy": "Never"}
    spec = {
        "schedule": "0 0 1 1 *",
        "suspend": True,
        "jobTemplate": {"spec": {"template": {"spec": nightly}}},
    }
    cron_job = {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "nightly"}, "spec": spec}
    idle = deployment("idle", IMAGES["idle"], replicas=0)
    idle["spec"]["template"]["spec"]["nodeName"] = "n2"
    return in_shop(cron_job, nightly), in_shop(idle, idle["spec"]["template"]["spec"])


def report(plugin, *flags):
    """Return `cover`'s exit status, and why each pod and template lacks cover, if it does."""
    result = plugin.run("cover", SHOP, "--json", *flags)
    assert result.stdout, result.stderr
    images = json.loads(result.stdout)["images"]
    return result.code, {name: one["reason"] for one in images for name in (*one["pods"], *one["templates"])}


def listed(plugin):
    return json.loads(plugin.run("images", "promised/", "--json").stdout)["images"]


def test_the_alert_is_silent_on_a_default_install(cluster, plugin, request):
    pods = Pods(cluster)
    for seed, name in enumerate(IMAGES, 1880):
        push(cluster, f"promised/{name}", seed)
    api, *earlier = (
        pods.start(name, cluster.nodes[0], "right", namespace="shop") for name in IMAGES.values()
    )
    pods.wait_running(api, *earlier)
    pods.delete(*earlier)
    cluster.apply(*templates())

    def is_settled():
        rows = listed(plugin)
        return {one["cause"] for one in rows} == {"private"} and any(one["in_use"] for one in rows)

    wait_until(is_settled, what="the surveys", timeout=180)
    query = request.getfixturevalue("query")  # The first scrape starts a count.
    scraped = 'count_over_time((spegel_gossip_uncovered_images{reason="private"} > 0)[1m:5s]) > 3'

    wait_until(lambda: query(scraped), what="the private images to be counted", timeout=180)

    assert query(ALERT % "") == []


def test_the_remedy_works_as_printed_and_the_alert_fires_for_the_cover_that_it_asks_for(
    cluster, plugin, query
):
    printed = plugin.run("images", "promised/").stderr
    assert ("\\n" in printed, "--resolve-policy" in printed) == (False, False), printed

    install(cluster, re.search(r"`(--set-json .*?)`", printed)[1])

    firing = ALERT % ',alertstate="firing",reason="no-login"'
    wait_until(lambda: query(firing) == [1], what="the alert to fire", timeout=480)
    assert report(plugin)[0] == 0


def test_templates_earn_cover_for_a_rotated_secret(cluster, plugin):
    cluster.registry.tokens.login = tuple(ROTATED.values())
    patch = {"stringData": {".dockerconfigjson": json.dumps({"auths": {HOST: ROTATED}})}}
    cluster.kubectl("patch", "secret", "right", SHOP, f"--patch={json.dumps(patch)}")
    code, reasons = report(plugin, "--dry-run")
    assert (code, all(reasons.values()), len(reasons)) == (1, True, 3)

    result = plugin.run("cover", SHOP)

    assert result.code == 0, result.stdout + result.stderr
    assert "1 of 1 pod and 2 of 2 pod templates" in result.stdout
    assert "leaves out any pod that starts on n3" in result.stdout


@pytest.mark.parametrize("protocols", [["tcp"], ["tcp", "udp"]], ids="+".join)
def test_a_closed_peer_port_makes_cover_unknown(cluster, plugin, protocols):
    closed = [node.namespace for node in cluster.nodes[:2]]
    for namespace in closed:
        for protocol in protocols:
            namespace.close_port(PEER_PORT, protocol)
    try:
        if "udp" in protocols:
            wait_until(lambda: Release(cluster, IMAGE).alive(cluster.nodes[0]) == 1, what="the split")
        rows, (code, reasons) = listed(plugin), report(plugin, "--dry-run")
    finally:
        for namespace in closed:
            namespace.heal()

    assert {(row["cover"], row["reason"]) for row in rows} == {("unknown", "the peer port fails on n2")}
    assert (code, set(reasons.values())) == (1, {"cover is unknown: the peer port fails on n2"})
    wait_until(lambda: report(plugin, "--dry-run")[0] == 0, what="cover to return", timeout=240)


def test_in_the_outage_exactly_the_promised_pods_and_templates_start(cluster, plugin):
    pods, (_, other, bare) = Pods(cluster), cluster.nodes
    pods.started.append("the pod of the first test")
    cluster.registry.stop()
    stuck = pods.start(IMAGES["api"], bare, "right", namespace="shop")

    code, reasons = report(plugin, "--dry-run")

    assert (code, "no mirror is ready on n3" in reasons.pop(stuck[0])) == (1, True)
    assert reasons == {"private-0": "", "cronjob/nightly": "", "deployment/idle": ""}
    pods.start(IMAGES["api"], other, "right", namespace="shop")
    cluster.kubectl("create", "job", "now", "--from=cronjob/nightly", SHOP)
    cluster.kubectl("scale", "deployment/idle", "--replicas=1", SHOP)
    running = "--field-selector=status.phase=Running,spec.nodeName=n2"
    wait_until(lambda: len(cluster.get("pods", SHOP, running)["items"]) == 3, what="the pods", timeout=240)
    pods.assert_refused(stuck)


def workloads_that_keep_their_pods(image):
    """One of each kind that has revisions, by its name in `cover`. A changed template replaces no pod."""
    apps = daemon_set("web", image)
    template = apps["spec"]["template"]
    template["spec"]["nodeSelector"] = {"kubernetes.io/hostname": "n3"}
    job = {"spec": {"template": template | {"spec": template["spec"] | {"restartPolicy": "Never"}}}}
    on_delete = apps["spec"] | {"updateStrategy": {"type": "OnDelete"}}
    specs = {
        ("apps/v1", "DaemonSet"): on_delete,
        ("apps/v1", "StatefulSet"): on_delete,
        ("apps/v1", "Deployment"): apps["spec"],
        ("batch/v1", "CronJob"): {"schedule": "0 0 1 1 *", "jobTemplate": job},
    }
    metadata = {"name": "web", "namespace": "blog"}
    return {
        f"{kind.lower()}/web": {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}
        for (version, kind), spec in specs.items()
    }


def test_a_template_gets_the_sidecar_of_its_pods_only_while_it_is_unchanged(cluster, plugin):
    def templates_with(image):
        found = json.loads(plugin.run("cover", BLOG, "--dry-run", "--json").stdout)["images"]
        return {name for one in found if one["image"] == image for name in one["templates"]}

    cluster.apply(*mesh_in("blog"))
    trial = "run", "trial", f"--image={IMAGES['api']}", BLOG, "--dry-run=server", "--output=json"
    wait_until(lambda: PAUSE_IMAGE in cluster.kubectl(*trial), what="the policy to apply")
    workloads = workloads_that_keep_their_pods(IMAGES["api"])
    cluster.apply(*workloads.values())
    cluster.kubectl("create", "job", "now", "--from=cronjob/web", BLOG)
    wait_until(lambda: len(cluster.get("pods", BLOG)["items"]) == len(workloads), what="the pods")
    assert templates_with(PAUSE_IMAGE) == {*workloads, "job/now"}

    cluster.kubectl("rollout", "pause", "deployment/web", BLOG)
    cluster.kubectl("set", "image", *workloads, f"app={IMAGES['idle']}", BLOG)

    assert (templates_with(IMAGES["idle"]), templates_with(PAUSE_IMAGE)) == ({*workloads}, {"job/now"})
