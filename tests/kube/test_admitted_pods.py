"""What a real API server with a company's rules makes of each kind of pod. No pod runs here."""

import json
import shlex

import pytest
import yaml

from installer.pods import command_pod
from kube.company import API_SERVER_FLAGS, OPT_OUT, RULES, VALUES
from kube.release import CHART, NAME, NAMESPACE
from kubectl_spegel_gossip.admission import admission_warnings
from kubectl_spegel_gossip.releases import Mirror
from kubelab.control_plane import ControlPlane
from lab.process import wait_until

pytestmark = [pytest.mark.only_on("kubeadm"), pytest.mark.matrix]

APPARMOR = r"podAnnotations.container\.apparmor\.security\.beta\.kubernetes\.io/mirror=runtime/default"


def admit(api, template):
    pod = {
        "metadata": template["metadata"] | {"name": "pod"},
        "spec": template["spec"] | {"serviceAccountName": "default"},
    }
    return api.request("POST", f"/api/v1/namespaces/{NAMESPACE}/pods?dryRun=All", pod)


def are_enforced(api):
    spec = {"containers": [{"name": "app", "image": "app"}]}
    metadata = {"labels": {"team": "a"}, "annotations": {"owner": "b"}}
    containers = []
    try:
        containers = admit(api, {"metadata": metadata, "spec": spec})["spec"]["containers"]
        admit(api, {"metadata": metadata | {"labels": {"other": "a"}}, "spec": spec})
    except OSError as error:
        return len(containers) == 2 and "needs a team" in str(error)
    return False


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    flags = [f"--{flag}" for flag in API_SERVER_FLAGS]
    with ControlPlane(tmp_path_factory.mktemp("control"), flags=flags, images={}) as started:
        started.kubectl("apply", "--filename=-", stdin=yaml.safe_dump_all(RULES))
        wait_until(lambda: are_enforced(started), what="the policies to apply")
        yield started


def pods_of(api, *values):
    """Return the chart's pods, by their container's name."""
    options = [f"--set-json={key}={json.dumps(value)}" for key, value in VALUES.items()]
    options += [f"--set={one}" for one in ("cluster.key.existingSecret=key", *values)]
    text = api.helm("template", NAME, str(CHART), f"--namespace={NAMESPACE}", "--validate", *options)
    objects = filter(None, yaml.safe_load_all(text))
    templates = (one if one["kind"] == "Pod" else one.get("spec", {}).get("template") for one in objects)
    return {one["spec"]["containers"][0]["name"]: one for one in templates if one}


def test_every_pod_is_admitted_without_a_sidecar(api):
    pods = pods_of(api, "startupTaint.addToNewNodes=true", APPARMOR)
    command = pods["wait"]["spec"]["containers"][0]["env"][-1]["value"].replace("<node>", "n1")
    job = api.kubectl(
        "create", "--dry-run=server", "--filename=-", "--output=json", stdin=shlex.split(command)[1]
    )
    pods["by hand"] = json.loads(job)["spec"]["template"]
    pods["installer"] = command_pod(pods["mirror"], "n1", {})

    assert len(pods) == 8
    for kind, pod in pods.items():
        admitted = admit(api, pod)
        assert len(admitted["spec"]["containers"]) == len(pod["spec"]["containers"]), kind
        assert admitted["metadata"]["annotations"].items() >= VALUES["podAnnotations"].items(), kind


def test_doctor_names_each_change_that_admission_makes(api):
    template = pods_of(api, "resources.limits=null")["mirror"]
    del template["metadata"]["labels"][OPT_OUT]

    cpu, memory, pulls, sidecar = admission_warnings(
        [Mirror(admit(api, template))], {"metadata": {}, "spec": {"template": template}}
    )

    assert "LimitRange" in cpu.summary
    assert "LimitRange" in memory.summary
    assert "AlwaysPullImages" in pulls.summary
    assert "proxy" in sidecar.title
