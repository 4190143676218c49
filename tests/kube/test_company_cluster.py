"""The install and the uninstall under a company's rules, with a quota and a DNS domain of its own."""

import json
import shutil
import sys
from functools import partial

import pytest
import yaml

from kube.company import API_SERVER_FLAGS, OPT_OUT, RULES, VALUES, in_namespace
from kube.documents import command
from kube.release import ADMIN_SOCKET, IMAGE, NAME, NAMESPACE, Release
from kubelab.archives import read_archive
from lab.built import image_archive
from lab.process import wait_until

pytestmark = [pytest.mark.only_on("kubeadm"), pytest.mark.matrix]

DOMAIN = "shop.internal"
NODES = 2
PLUGIN = f"PYTHONPATH=plugin {sys.executable} -c 'from kubectl_spegel_gossip.main import main; main()'"
HERE = f"--namespace={NAMESPACE}"


@pytest.fixture(scope="module")
def company(new_cluster):
    kubelet = {"kubelet_flags": [f"cluster-domain={DOMAIN}"]}
    with new_cluster(nodes=1, api_server_flags=API_SERVER_FLAGS, **kubelet) as cluster:
        cluster.dns.stop()
        cluster.dns.start(cluster.server.kubeconfig(), domain=DOMAIN)
        cluster.apply(*RULES)
        cluster.add_nodes(NODES - 1, **kubelet)
        cluster.push(read_archive(image_archive()), NAME, "dev")
        yield cluster


@pytest.fixture
def values(tmp_path):
    (tmp_path / "values.json").write_text(json.dumps(VALUES | {"cleanup": {"removeState": True}}))
    return tmp_path / "values.json"


@pytest.fixture
def release(company):
    release = Release(company, IMAGE)
    release.remember_hosts()
    company.delete_events(NAMESPACE)
    yield release
    print(company.kubectl("get", "events,all", HERE))  # noqa: T201 - shown if the test fails
    company.helm("uninstall", NAME, HERE, "--ignore-not-found", "--no-hooks")
    company.kubectl("delete", "resourcequotas,daemonsets,jobs,services", "--all", HERE)
    release.wait_gone()


def set_quota(cluster, hard):
    cluster.apply(in_namespace("ResourceQuota", hard=hard))
    cluster.kubectl("wait", "resourcequota/team", "--for=jsonpath={.status.used}", HERE)


def install(cluster, options):
    return " ".join(cluster.shell(f"{command('README.md', 'scripts/install')} {options} 2>&1").split())


def result(cluster):
    return cluster.shell(command("docs/tasks/uninstall.md", "kubectl events"))


def assert_cleaned(cluster, release):
    assert f"{NODES} nodes are cleaned" in result(cluster)
    assert "CleanupIncomplete" not in result(cluster)
    assert release.changed_nodes() == []
    assert not any(list(node.machine.path(ADMIN_SOCKET.parent).iterdir()) for node in cluster.nodes)


def test_the_installer_doctor_and_the_uninstall_work_when_the_mirrors_fill_the_quota(
    company, release, values
):
    set_quota(company, {"pods": NODES})

    output = install(company, f"--values {values} --set cluster.plaintext=true")
    findings = json.loads(company.shell(f"{PLUGIN} doctor --json"))["findings"]
    release.uninstall()

    assert "still pulls images" in output
    assert "exceeded quota: team" in output
    assert r"\n" not in output
    for said in ("a LimitRange in namespace", "AlwaysPullImages", "cluster.key.existingSecret sets"):
        assert said in output
        assert said in str(findings)
    assert {"seeds", "joined"}.isdisjoint(one["check"] for one in findings)
    assert_cleaned(company, release)
    release.wait_gone()


def test_the_installer_warns_of_a_sidecar_and_the_opt_out_covers_the_hooks(company, release, values):
    label = OPT_OUT.replace(".", r"\.")

    meshed = install(company, f"--values {values} --set 'podLabels.{label}=please'")
    opted_out = install(company, f"--values {values}")
    release.uninstall()

    assert "injects proxy into the chart's hooks" in meshed
    assert "injected proxy into the mirror's pod" in meshed
    assert "inject" not in opted_out
    assert_cleaned(company, release)


@pytest.mark.parametrize(("first", "pods"), [("Job", 1), ("DaemonSet", NODES)])
def test_every_node_is_cleaned_whichever_hook_gets_the_quota_first(company, release, values, first, pods):
    set_quota(company, {"requests.cpu": f"{NODES * 100}m"})
    rendered = yaml.safe_load_all(release.render("--show-only=templates/cleanup.yaml", f"--values={values}"))
    hooks = [one for one in rendered if one and "-pull-" not in one["metadata"]["name"]]
    company.apply(*(one for one in hooks if one["kind"] not in {"Job", "DaemonSet"} - {first}))
    wait_until(lambda: len(company.get("pods", HERE)["items"]) == pods, what=f"the pods of the {first}")

    company.apply(*hooks)
    company.shell(f"kubectl wait {HERE} --for=condition=complete --timeout=240s jobs --all")

    assert "exceeded quota" in company.kubectl("get", "events", HERE)
    assert_cleaned(company, release)


def test_a_quota_with_too_few_pods_for_the_nodes_is_named(company, release, values):
    set_quota(company, {"pods": NODES - 1})
    company.helm(
        "install", *release.chart("nodeSelector.pool=none,cleanup.timeoutSeconds=30"), f"--values={values}"
    )

    release.uninstall()

    assert "exceeded quota: team" in result(company)
    release.wait_gone()


@pytest.mark.parametrize("count", [1, NODES])
def test_nodes_that_cannot_restore_a_hosts_file_are_named_within_a_full_quota(
    company, release, values, request, count
):
    set_quota(company, {"pods": NODES})
    release.install("cleanup.timeoutSeconds=30", file=values)
    damaged = company.nodes[:count]
    for node in damaged:
        folder = node.machine.path(node.runtime.hosts) / "damaged.test"
        folder.mkdir()
        request.addfinalizer(partial(shutil.rmtree, folder))
        (folder / "hosts.toml").write_text('[host."http://127.0.0.1:21500"]\ncapabilities = [\n')

    release.uninstall()

    assert f"may still name the mirror: {', '.join(node.name for node in damaged)}\n" in result(company)
    assert not any(list(node.machine.path(ADMIN_SOCKET.parent).iterdir()) for node in company.nodes)
