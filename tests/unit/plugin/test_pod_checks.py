import pytest

from fakes.kube_objects import EPOCH, at, event, mirror_pod, node
from kubectl_spegel_gossip.pod_checks import check_nodes_without_pod, check_pod
from kubectl_spegel_gossip.releases import Mirror

CREATING = {"waiting": {"reason": "ContainerCreating"}}
OUT_OF_MEMORY = {"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": at(0)}}
DAEMONSET = {"metadata": {"name": "mirror", "namespace": "infra", "uid": "set"}}


def verdict(pod, *, age=100, warnings=(), down=()):
    problem = check_pod(Mirror(pod), warnings=warnings, down_nodes=set(down), now=EPOCH + age)
    return problem and (problem.node, problem.level, problem.state, problem.reason)


def test_a_pod_that_cannot_start_has_the_kubelets_reason():
    no_image = mirror_pod("n1", state={"waiting": {"reason": "ErrImagePull", "message": "not found"}})
    warnings = [event(1, "FailedMount", "no secret", uid="mirror-n1"), event(2, "Failed", "another pod's")]

    assert verdict(no_image) == ("n1", "fail", "pending", "ErrImagePull: not found")
    assert verdict(mirror_pod("n1", state=CREATING), warnings=warnings)[3] == "FailedMount: no secret"


def test_an_unscheduled_pod_is_counted_for_the_node_of_its_affinity():
    pod = mirror_pod("")
    terms = {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "values": ["n7"]}]}]}
    pod["spec"]["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
    pod["status"] = {"conditions": [{"type": "PodScheduled", "status": "False", "message": "no free ports"}]}

    assert verdict(pod) == ("n7", "fail", "pending", "no free ports")


def test_a_new_pod_is_only_a_warning_at_first():
    assert [verdict(mirror_pod("n1", state=CREATING), age=age)[1] for age in (5, 100)] == ["warn", "fail"]


def test_a_crash_is_reported_for_a_while_after_the_mirror_is_back():
    recovered = mirror_pod("n1", last=OUT_OF_MEMORY)

    assert verdict(mirror_pod("n1", state=OUT_OF_MEMORY))[1:3] == ("fail", "crashing")
    assert verdict(recovered)[1:] == (
        "warn",
        "ready after a crash",
        "container mirror exceeded its memory limit",
    )
    assert verdict(recovered, age=1000) is None


def after_restart(code, reason, *, sandbox_at, **pod):
    pod = mirror_pod(
        "n1", last={"terminated": {"exitCode": code, "reason": reason, "finishedAt": at(90)}}, **pod
    )
    sandbox = {"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": at(sandbox_at)}
    pod["status"]["conditions"].append(sandbox)
    return pod


@pytest.mark.parametrize(
    ("code", "reason", "sandbox_at", "is_crash"),
    [
        (255, "Unknown", 0, False),
        (137, "ContainerStatusUnknown", 0, False),
        (137, "Error", 95, False),
        (137, "Error", 0, True),
        (137, "OOMKilled", 95, True),
        (255, "Error", 95, True),
    ],
)
def test_a_power_cut_or_a_reboot_is_no_crash(code, reason, sandbox_at, is_crash):
    assert bool(verdict(after_restart(code, reason, sandbox_at=sandbox_at))) == is_crash


def test_after_a_reboot_an_old_pod_gets_time_to_start():
    pod = after_restart(255, "Unknown", sandbox_at=95, state=CREATING)
    warnings = [event(50, "NodeNotReady", "Node is not ready", uid="mirror-n1")]

    assert verdict(pod, warnings=warnings)[1:] == ("warn", "pending", "it is starting")
    assert verdict(pod, warnings=warnings, age=200)[1] == "fail"


def test_the_status_of_a_pod_on_a_dead_node_is_not_trusted():
    assert verdict(mirror_pod("n1"), down=["n1"])[1:] == ("fail", "unreachable", "the node is not ready")


def affinity(operator, *values):
    terms = [{"matchExpressions": [{"key": "size", "operator": operator, "values": values}]}]
    return {
        "affinity": {
            "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
        }
    }


@pytest.mark.parametrize(
    ("spec", "level", "reason"),
    [
        ({"nodeSelector": {"mirror": "on"}}, "warn", "the node lacks the label mirror=on"),
        (
            {"tolerations": [{"key": "gpu", "value": "no"}]},
            "warn",
            "it does not tolerate the node's taint gpu",
        ),
        (affinity("NotIn", "8"), "warn", "its affinity excludes the node"),
        (affinity("DoesNotExist"), "warn", "its affinity excludes the node"),
        (affinity("Lt", "8"), "warn", "its affinity excludes the node"),
        (affinity("Gt", "4"), "fail", "FailedCreate: violates PodSecurity"),
        (affinity("In", "8"), "fail", "FailedCreate: violates PodSecurity"),
    ],
)
def test_a_missing_pod_fails_unless_the_values_leave_its_node_out(spec, level, reason):
    taints = [{"key": key, "effect": "NoSchedule"} for key in ("gpu", "node.kubernetes.io/unschedulable")]
    nodes = [
        node("n1", labels={"size": "8"}, taints=taints),
        node("n2", labels={"spegel-gossip/systemd": "true"}),
    ]

    [problem] = check_nodes_without_pod(
        nodes,
        pod_spec={"tolerations": [{"key": "gpu", "operator": "Exists"}]} | spec,
        daemonset=DAEMONSET,
        warnings=[event(0, "FailedCreate", "violates PodSecurity", uid="set")],
    )

    assert (problem.node, problem.level, problem.reason) == ("n1", level, reason)
