import pytest

from fakes.kube_objects import mirror_pod
from kubectl_spegel_gossip.admission import admission_warnings
from kubectl_spegel_gossip.releases import Mirror

BY_LIMIT_RANGE = "LimitRanger plugin set: cpu request for container mirror; {} limit for container {}"


def pod(*, policy="IfNotPresent", ranged="", container="mirror", sidecar="", init="", **limits):
    made = mirror_pod("n1")
    spec = made["spec"]
    spec["containers"][0] |= {
        "image": "own/mirror",
        "imagePullPolicy": policy,
        "resources": {"limits": limits},
    }
    if ranged:
        made["metadata"]["annotations"] = {
            "kubernetes.io/limit-ranger": BY_LIMIT_RANGE.format(ranged, container)
        }
    if sidecar:
        spec["containers"].insert(0, {"name": sidecar, "resources": {"limits": {"cpu": "10m"}}})
    if init:
        spec["initContainers"] = [{"name": init}]
    return made


def judge(template, admitted):
    daemonset = template and {"metadata": {}, "spec": {"template": template}}
    return [
        f"{one.title}: {one.summary}: {one.remedy}"
        for one in admission_warnings([Mirror(admitted)], daemonset)
    ]


@pytest.mark.parametrize(
    ("template", "admitted", "said"),
    [
        (pod(), pod(cpu="500m", ranged="cpu"), "500m on n1: a LimitRange in namespace spegel-gossip"),
        (None, pod(cpu="2", ranged="cpu, memory"), "a LimitRange"),
        (pod(), pod(cpu="2", ranged="cpu", container="proxy"), "a LimitRange"),
        (pod(cpu="1m"), pod(cpu="1m", ranged="cpu", container="proxy"), "resources.limits.cpu sets"),
        (pod(), pod(cpu="2", ranged="memory"), "an admission webhook"),
        (pod(cpu="500m"), pod(cpu="500m", ranged="memory"), "resources.limits.cpu sets"),
        (pod(), pod(memory="128Mi", ranged="memory"), "128Mi on n1: a LimitRange"),
        (pod(memory="1Gi"), pod(memory="512Mi"), "resources.limits.memory to 1Gi"),
        (pod(memory="100M"), pod(memory="100M"), "resources.limits.memory sets"),
        (pod(), pod(policy="Always"), "n1: the AlwaysPullImages"),
        (None, pod(policy="Always"), "image.pullPolicy, the AlwaysPullImages"),
        (pod(policy="Always"), pod(policy="Always"), "set that value to IfNotPresent"),
        (pod(), pod(sidecar="proxy", init="agent"), "injected agent and proxy"),
    ],
)
def test_a_warning_names_its_cause(template, admitted, said):
    (warning,) = judge(template, admitted)

    assert said in warning


@pytest.mark.parametrize(
    ("template", "admitted"),
    [
        (pod(cpu="1", memory="256Mi"), pod(cpu="1", memory="256Mi")),
        (pod(), pod(memory="1Gi", ranged="memory")),
        (pod(init="mine"), pod(init="mine")),
        (None, pod(init="mine")),
    ],
)
def test_a_harmless_pod_gets_no_warning(template, admitted):
    assert judge(template, admitted) == []


def test_an_old_pod_is_not_compared_with_the_new_template():
    old = pod(cpu="2", sidecar="untaint")
    old["metadata"]["labels"]["pod-template-generation"] = "1"

    assert judge(pod(), old) == []
