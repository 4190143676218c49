import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from deploy.rendered import CHART, NODES, ROOT, Objects, arguments_of, config_of, named
from deploy.variants import CUSTOM, DIGEST, VARIANTS
from spegel_gossip.cli.settings import load_settings
from spegel_gossip.cli.untaint import untaint
from spegel_gossip.config import NodeConfig, default_of
from spegel_gossip.node.lifecycle import DRAIN_TIMEOUT
from spegel_gossip.stores.containerd.disk.space import FreeSpaceFloor
from spegel_gossip.util.node_files import NODE_ROOT

HELM_TIMEOUT = 300
CLUSTERWIDE = {"Namespace", "CiliumClusterwideNetworkPolicy", "ClusterRole", "ClusterRoleBinding"}
CLUSTERWIDE |= {"ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"}
CLUSTERWIDE |= {"MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"}

Render = Callable[..., Objects]


@pytest.fixture(scope="session", params=list(VARIANTS.values()), ids=list(VARIANTS))
def objects(request: pytest.FixtureRequest, render: Render) -> Objects:
    return render(*request.param)


def pod_specs(objects: Objects) -> Iterator[dict[str, Any]]:
    for resource in objects:
        if resource["kind"] in {"DaemonSet", "Deployment", "Job"}:
            yield resource["spec"]["template"]["spec"]
        elif resource["kind"] == "Pod":
            yield resource["spec"]


def test_helm_lint_passes(
    helm: Callable[..., subprocess.CompletedProcess[str]], request: pytest.FixtureRequest
) -> None:
    done = helm("lint", "--strict", str(CHART), "--set", "cluster.key.existingSecret=k")

    assert done.returncode == 0, done.stdout


def test_every_object_matches_its_kubernetes_schema(objects: Objects) -> None:
    for resource in objects:
        if resource["apiVersion"] not in CUSTOM:
            kubernetes_validate.validate(resource, "1.34.0", strict=True)


def test_every_object_is_in_the_namespace_of_the_release(objects: Objects) -> None:
    for resource in objects:
        if resource["kind"] not in CLUSTERWIDE:
            assert resource["metadata"]["namespace"] == "images", resource["kind"]


@pytest.mark.parametrize("node", NODES, ids=["v4", "v6"])
def test_the_program_accepts_the_rendered_arguments_on_every_node(
    objects: Objects, node: dict[str, str]
) -> None:
    config = config_of(objects, node)

    assert config.node_name == node["NODE_NAME"]
    assert config.peer_listen.host == config.status_listen.host == config.advertise_address == node["ADDRESS"]
    assert config.mirror.host == "127.0.0.1"
    assert config.is_behind_host_port == (config.registry_listen.host == node["ADDRESS"])


def test_the_former_peer_port_keeps_both_entries_because_helm_3_would_remove_both(render: Render) -> None:
    spec = named(render("--set", "service.router.port=29501"), "DaemonSet")["spec"]["template"]["spec"]

    protocols = [one["protocol"] for one in spec["containers"][0]["ports"] if one["containerPort"] == 29501]
    assert protocols == ["UDP", "TCP"]


def test_the_registry_port_is_bound_only_to_loopback(objects: Objects) -> None:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    ports = {port["name"]: port for port in spec["containers"][0]["ports"]}

    if spec.get("hostNetwork"):
        assert config_of(objects, NODES[0]).registry_listen.host == "127.0.0.1"
        # The scheduler would preempt a pod that declares the same port.
        assert "registry" not in ports
        # Without this policy, the name of the headless Service does not resolve.
        assert spec["dnsPolicy"] == "ClusterFirstWithHostNet"
    else:
        assert ports["registry"]["hostIP"] == "127.0.0.1"
        node = {
            "name": "SPEGEL_GOSSIP_HOST_ADDRESS",
            "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}},
        }
        assert node in spec["containers"][0]["env"]
        assert ports["registry"]["hostPort"] == default_of("registry_listen").port  # type: ignore[attr-defined] # an Address


def test_the_init_container_and_the_mirror_use_the_same_hosts_settings(objects: Objects) -> None:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    if not spec.get("initContainers"):
        return
    written = arguments_of(objects, NODES[0], "hosts")
    assert written[:3] == ["hosts", "write", "--lenient"]
    assert set(written[3:]) <= set(arguments_of(objects, NODES[0]))
    removed = named(objects, "DaemonSet", "mirror-spegel-gossip-cleanup")["spec"]["template"]["spec"]
    removing = [item.replace("$(ADDRESS)", NODES[0]["ADDRESS"]) for item in removed["containers"][0]["args"]]
    assert set(written[3:]) <= set(removing)


def test_every_path_in_an_argument_is_mounted(objects: Objects) -> None:
    config = config_of(objects, NODES[0])
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    mounts = {mount["mountPath"]: mount for mount in spec["containers"][0]["volumeMounts"]}
    host_paths = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in spec["volumes"]}
    wanted = {str(config.state_dir), str(config.containerd_address.parent)}
    content = str(config.containerd_root / "io.containerd.content.v1.content")
    if config.write_hosts:
        wanted.update(map(str, config.hosts_dir.directories))

    assert wanted | {content} <= set(mounts)
    assert mounts[content]["readOnly"]
    # Each directory is mounted at its host path, so that paths in the log are valid on the node.
    assert all(host_paths[mounts[path]["name"]] == path for path in wanted)
    if config.cluster_key_file is not None:
        assert str(config.cluster_key_file.parent) in mounts


def test_a_command_run_in_the_pod_gets_the_nodes_settings(objects: Objects) -> None:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    environment = {item["name"]: item["value"] for item in spec["containers"][0]["env"] if "value" in item}
    config = config_of(objects, NODES[0])
    names = ("state_dir", "hosts_dir", "containerd_address", "mirror_registries")
    settings = load_settings(dict.fromkeys((*names, "mirror_address")), environment)

    assert {name: settings[name] for name in names} == {name: getattr(config, name) for name in names}
    assert settings["mirror_address"] == config.mirror


def test_every_pod_has_minimal_privileges(objects: Objects) -> None:
    for spec in pod_specs(objects):
        for container in [*spec["containers"], *spec.get("initContainers", [])]:
            context = container["securityContext"]
            assert context["readOnlyRootFilesystem"]
            assert context["allowPrivilegeEscalation"] is False
            assert context["capabilities"] == {"drop": ["ALL"]}
            assert context["seccompProfile"] == {"type": "RuntimeDefault"}


def test_api_access_is_granted_only_as_needed(objects: Objects) -> None:
    rules = {
        resource["kind"]: resource["rules"]
        for resource in objects
        if resource["kind"] in {"Role", "ClusterRole"}
        and resource["metadata"]["labels"]["app.kubernetes.io/component"] == "mirror"
    }
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    arguments = spec["containers"][0]["args"]
    expected: dict[str, list[dict[str, list[str]]]] = {}
    if "--discovery=kubernetes" in arguments:
        expected["Role"] = [
            {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]}
        ]
    if "--zone-from-node" in arguments:
        expected["ClusterRole"] = [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]
    if spec["containers"][-1]["name"] == "untaint":
        expected["ClusterRole"] = [
            {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch", "patch"]},
            {"apiGroups": [""], "resources": ["events"], "verbs": ["create"]},
        ]

    assert rules == expected
    assert spec["automountServiceAccountToken"] is bool(expected)
    assert named(objects, "ServiceAccount")["automountServiceAccountToken"] is False


@pytest.mark.parametrize("unset", ["", ",startupTaint.key=null,startupTaint.timeoutSeconds=null"])
def test_the_sidecar_watches_its_mirror_and_tolerates_the_taint(render: Render, unset: str) -> None:
    objects = render("--set", f"startupTaint.enabled=true,tolerations=null{unset}")
    given = untaint.make_context("untaint", arguments_of(objects, NODES[1], "untaint")[1:]).params
    defaults = untaint.make_context("untaint", []).params
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]

    assert (given["taint"], given["timeout"]) == (defaults["taint"], defaults["timeout"])
    environment = {item["name"]: item["value"] for item in spec["containers"][0]["env"] if "value" in item}
    mirror = load_settings(dict.fromkeys(("startup_taint", "startup_taint_timeout")), environment)
    assert (mirror["startup_taint"], mirror["startup_taint_timeout"]) == (given["taint"], given["timeout"])
    assert load_settings(given, {})["status_listen"] == config_of(objects, NODES[1]).status_listen
    assert spec["tolerations"] == [{"key": given["taint"], "operator": "Exists"}]


@pytest.mark.parametrize("value", ["startupTaint.enabled", "zoneFromNode"])
def test_the_network_policy_allows_the_api_server_when_it_is_used(render: Render, value: str) -> None:
    objects = render("--set", f"hostNetwork=false,networkPolicy.enabled=true,{value}=true")
    rules = named(objects, "NetworkPolicy")["spec"]["egress"]

    assert 6443 in {port.get("port") for rule in rules for port in rule.get("ports", [])}


@pytest.mark.parametrize(
    ("arguments", "hooks"),
    [
        ([], []),
        (["--values=deploy/platforms/gke.yaml"], [None, "post-delete"]),
        (["--kube-version=v1.34.1-gke.100"], [None, "post-delete"]),
        (["--kube-version=v1.34.1-gke.100", "--set=priorityClassQuota=false"], []),
        (["--set=priorityClassQuota=true,priorityClassName="], []),
    ],
)
def test_on_gke_the_mirror_and_its_cleanup_each_get_a_quota(render: Render, arguments, hooks) -> None:
    quotas = [resource["metadata"] for resource in render(*arguments) if resource["kind"] == "ResourceQuota"]

    assert [quota.get("annotations", {}).get("helm.sh/hook") for quota in quotas] == hooks


def test_the_mirror_can_tell_that_it_runs_in_a_pod(objects: Objects) -> None:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]

    assert any(one["mountPath"].startswith(f"{NODE_ROOT}/") for one in spec["containers"][0]["volumeMounts"])


def test_on_the_host_network_probes_get_the_nodes_resolver(objects: Objects) -> None:
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    mounts = {mount["mountPath"] for mount in spec["containers"][0]["volumeMounts"]}

    assert (str(NODE_ROOT / "etc/resolv.conf") in mounts) == bool(spec.get("hostNetwork"))


def test_only_the_containers_that_manage_the_link_can_write_containerds_directory(render: Render) -> None:
    def writers(objects: Objects) -> set[str]:
        return {
            container["name"]
            for spec in pod_specs(objects)
            for container in [*spec["containers"], *spec.get("initContainers", [])]
            for mount in container.get("volumeMounts", [])
            if mount["name"] == "containerd-config" and not mount["readOnly"]
        }

    assert writers(render()) == set()
    assert writers(render("--values=deploy/platforms/kubeadm.yaml")) == {"hosts", "mirror", "cleanup"}


@pytest.mark.parametrize(
    ("value", "setting"),
    [
        ("resolvePolicies={.*=registry}", "resolve_policies"),
        ("minCopies=3", "min_copies"),
        ("minCopiesMatches={prod}", "min_copies_matches"),
        ("warmUpdates=true", "warm_updates"),
        ("warm={prod}", "warm"),
        ("spareBudget=1GiB", "spare_budget"),
        ("spareDelay=5m", "spare_delay"),
        ("spareTtl=1d", "spare_ttl"),
        ("renewManifests=false", "renew_manifests"),
        ("keepLayers=false", "keep_layers"),
        ("keepLayersBudget=50GiB", "keep_layers_budget"),
        ("minFreeSpace=10%", "min_free_space"),
    ],
)
def test_a_value_reaches_its_setting(render: Render, value: str, setting: str) -> None:
    config = config_of(render("--set", f"spegelGossip.{value}"), NODES[0])

    assert getattr(config, setting) != default_of(setting)


def test_sizes_and_durations_may_be_yaml_numbers(render: Render) -> None:
    numbers = {"spareDelay": 1.5, "spareTtl": 2_592_000, "spareBudget": 50_000_000_000, "minFreeSpace": 0}

    config = config_of(render("--set-json", f"spegelGossip={json.dumps(numbers)}"), NODES[0])

    assert (config.spare_delay, config.spare_ttl, config.spare_budget) == (1.5, 2_592_000, 50_000_000_000)
    assert config.min_free_space == FreeSpaceFloor()


def test_only_a_node_that_warms_images_mounts_the_snapshots(render: Render) -> None:
    updates = ("--set", "spegelGossip.warmUpdates=true,spegelGossip.warmUpdatesMatches={prod}")

    assert "io.containerd.snapshotter" not in str(render())
    assert "--warm-updates-match=prod" in str(render(*updates))
    for values in (updates, ("--set", "spegelGossip.warm={prod}")):
        assert "/var/lib/containerd/io.containerd.snapshotter.v1.overlayfs" in str(render(*values))


def test_only_a_warm_pattern_with_a_node_selector_needs_the_api_server(render: Render) -> None:
    entry = '{"pattern": "model:v[0-9]{1,2}$", "nodeSelector": {"example.com/gpu": "", "pool": "a"}}'
    objects = render("--set-json", f'spegelGossip.warm=["web", {entry}]')
    config = config_of(objects, NODES[1])

    assert [one.pattern for one in config.warm] == ["web"]
    assert [(dict(one.labels), one.pattern.pattern) for one in config.warm_on] == [
        ({"example.com/gpu": "", "pool": "a"}, "model:v[0-9]{1,2}$")
    ]
    role = [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]
    for rendered, is_needed in ((objects, True), (render("--set", "spegelGossip.warm={web}"), False)):
        pod = named(rendered, "DaemonSet")["spec"]["template"]["spec"]
        assert pod["automountServiceAccountToken"] is is_needed
        assert any(one.get("rules") == role for one in rendered) is is_needed


def test_the_startup_taint_can_wait_for_warm_images(render: Render) -> None:
    values = ("--set", "startupTaint.enabled=true")

    assert "--wait-for-warm" not in str(render(*values))
    assert "--wait-for-warm" in str(render(*values, "--set", "startupTaint.waitForWarm=true"))


def test_pods_that_run_once_tolerate_no_unreachable_node(render: Render) -> None:
    once = [resource for resource in render() if resource["kind"] in {"Pod", "Job"}]

    for spec in pod_specs(once):
        lasting = [one["key"] for one in spec["tolerations"] if one.get("tolerationSeconds") != 0]
        assert lasting == ["node-role.kubernetes.io/control-plane", "CriticalAddonsOnly"]
    assert len(once) == 3


def test_the_uninstalls_jobs_leave_a_node_that_has_just_gone_down(render: Render) -> None:
    for spec in pod_specs([resource for resource in render() if resource["kind"] == "Job"]):
        seconds = {one["key"]: one.get("tolerationSeconds") for one in spec["tolerations"]}
        assert seconds["node.kubernetes.io/unreachable"] == spec["terminationGracePeriodSeconds"] == 0


@pytest.mark.parametrize("pools", [[], ["a", "b"]])
def test_no_pod_goes_to_fargate_whatever_the_affinity(render: Render, pools: list[str]) -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    fargate = {"key": "eks.amazonaws.com/compute-type", "operator": "NotIn", "values": ["fargate"]}
    terms = [{"matchExpressions": [{"key": pool, "operator": "Exists"}]} for pool in pools]
    affinity = {"nodeAffinity": {required: {"nodeSelectorTerms": terms}}} if pools else {}
    objects = render("--set-json", f"affinity={json.dumps(affinity)}")

    def expressions(spec):
        return [
            one["matchExpressions"] for one in spec["affinity"]["nodeAffinity"][required]["nodeSelectorTerms"]
        ]

    assert all(one.count(fargate) == 1 for spec in pod_specs(objects) for one in expressions(spec))
    mirror = expressions(named(objects, "DaemonSet")["spec"]["template"]["spec"])
    assert [one[0]["key"] for one in mirror] == (pools or [fargate["key"]])


@pytest.mark.parametrize(
    ("values", "mirror", "cleanup", "may_preempt"),
    [
        ("nodeSelector.canary=true", {"canary": "true"}, {}, False),
        ("nodeSelector.canary=null", {}, {}, True),
        ("tolerations=null", {}, {}, False),
        ("nodeSelector.pool=a,cleanup.nodeSelector.pool=a", {"pool": "a"}, {"pool": "a"}, True),
    ],
)
def test_the_uninstall_cleans_nodes_that_are_no_longer_selected(render, values, mirror, cleanup, may_preempt):
    objects = render("--set", values)
    mirror_pod, cleanup_pod = (
        named(objects, "DaemonSet", f"mirror-spegel-gossip{suffix}")["spec"]["template"]["spec"]
        for suffix in ("", "-cleanup")
    )

    assert mirror_pod["nodeSelector"] == {"kubernetes.io/os": "linux", **mirror}
    assert cleanup_pod["nodeSelector"] == {"kubernetes.io/os": "linux", **cleanup}
    assert cleanup_pod["tolerations"] == [{"operator": "Exists"}]
    assert ("priorityClassName" in cleanup_pod) == may_preempt


def test_an_uninstall_that_cannot_pull_the_image_fails_before_it_creates_anything_else(
    render: Render,
) -> None:
    hooks = [
        (int(annotations["helm.sh/hook-weight"]), annotations["helm.sh/hook-delete-policy"], resource)
        for resource in render("--values=deploy/platforms/gke.yaml")
        if (annotations := resource["metadata"].get("annotations", {})).get("helm.sh/hook") == "post-delete"
    ]
    (weight, policy, first), second, *_ = sorted(hooks, key=lambda hook: hook[0])

    assert weight < second[0]
    assert "hook-failed" in policy
    assert first["spec"]["activeDeadlineSeconds"] < HELM_TIMEOUT


def test_kubectl_exec_goes_to_the_mirror(render: Render) -> None:
    pod = named(render("--set", "podAnnotations.a=b"), "DaemonSet")["spec"]["template"]

    assert pod["metadata"]["annotations"] == {"a": "b", "kubectl.kubernetes.io/default-container": "mirror"}


def test_the_seed_dns_name_matches_a_service(objects: Objects) -> None:
    config = config_of(objects, NODES[0])
    service = named(objects, "Service", "mirror-spegel-gossip-bootstrap")

    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"]
    if config.seed_dns is not None:
        assert config.seed_dns == "mirror-spegel-gossip-bootstrap.images.svc.cluster.local."
    if config.kubernetes_service is not None:
        assert config.kubernetes_service == "images/mirror-spegel-gossip-bootstrap"


def test_no_service_selects_both_mirror_and_hook_pods(objects: Objects) -> None:
    labels = [
        resource["spec"]["template"]["metadata"]["labels"]
        for resource in objects
        if resource["kind"] == "DaemonSet"
    ]
    labels += [resource["metadata"]["labels"] for resource in objects if resource["kind"] == "Pod"]
    for service in (resource for resource in objects if resource["kind"] == "Service"):
        selector = service["spec"]["selector"].items()
        assert sum(selector <= each.items() for each in labels) == 1


def test_remove_state_works_even_if_the_chart_does_not_manage_hosts_files(render: Render) -> None:
    settings = "spegelGossip.containerdMirrorAdd=false,cleanup.removeState=true"
    cleaning = named(render("--set", settings), "DaemonSet", "mirror-spegel-gossip-cleanup")
    spec = cleaning["spec"]["template"]["spec"]

    assert [volume["name"] for volume in spec["volumes"]] == ["state", "containerd-config", "containerd"]
    assert spec["containers"][0]["args"] == [
        *("cleanup", "node", "--answer=[$(ADDRESS)]:21503", "--keep-hosts"),
        *("--state-dir=/var/lib/spegel-gossip", "--remove-state", "--remove-content"),
    ]


def test_pods_have_time_to_drain_and_roll_out_ten_percent_at_a_time(render: Render) -> None:
    daemonset = named(render(), "DaemonSet")["spec"]

    assert daemonset["template"]["spec"]["terminationGracePeriodSeconds"] > DRAIN_TIMEOUT
    assert daemonset["updateStrategy"]["rollingUpdate"]["maxUnavailable"] == "10%"


def test_chart_defaults_match_program_defaults(render: Render) -> None:
    config = config_of(render(), NODES[0])
    here = {"node_name", "advertise_address", "zone", "seed_dns", "discovery"}
    here |= {"cluster_key_file", "write_hosts", "peer_listen", "status_listen"}

    for name in set(NodeConfig.__dataclass_fields__) - here:
        assert getattr(config, name) == default_of(name), name
    for name in ("peer_listen", "status_listen"):
        assert getattr(config, name).port == default_of(name).port  # type: ignore[attr-defined] # an Address


def test_an_image_may_be_named_by_digest(render: Render) -> None:
    repository = yaml.safe_load((CHART / "values.yaml").read_text())["image"]["repository"]

    for spec in pod_specs(render("--set", f"image.digest={DIGEST}")):
        for container in spec["containers"]:
            assert container["image"] == f"{repository}@{DIGEST}"


@pytest.mark.parametrize("values", ["existingSecret=a", "existingSecret=b,cluster.key.secretKey=other"])
def test_the_same_rotated_key_overrides_whichever_key_a_revision_names(render: Render, values: str) -> None:
    objects = render("--set", f"cluster.key.{values}", key=None)
    (spec,) = (one for one in pod_specs(objects) if one["containers"][0]["name"] == "mirror")
    (volume,) = (one for one in spec["volumes"] if one["name"] == "key")
    first, last = (one["secret"] for one in volume["projected"]["sources"])

    assert [item["path"] for item in first["items"]] == ["key"]
    assert last == {"name": "mirror-spegel-gossip-key-rotated", "optional": True}
    assert "--cluster-key-file=/etc/spegel-gossip/key" in spec["containers"][0]["args"]
    assert "Secret" not in {one["kind"] for one in objects}


def test_no_key_is_generated_without_cluster_access(render: Render) -> None:
    with pytest.raises(ValueError, match=r"set cluster\.key\.existingSecret to its name"):
        render(key="")


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("networkPolicy.enabled=true", "no effect with hostNetwork"),
        ("hostNetwork=false,networkPolicy.cilium.enabled=true", "is for hostNetwork"),
        ("hostNetwrok=false", "hostNetwrok"),
        ("service.registry.port=0", "port"),
        ("discovery.kind=consul", "kind"),
        ("terminationGracePeriodSeconds=10", "terminationGracePeriodSeconds"),
        ("spegelGossip.containerdSock=run/containerd.sock", "containerdSock"),
        ("image.digest=latest", "digest"),
        ("updateStrategy.rollingUpdate.maxSurge=1", "maxSurge must be 0"),
        ("updateStrategy.rollingUpdate.maxSurge=10%", "maxSurge must be 0"),
        ("extraEnv[0].name=NODE_NAME", "NODE_NAME is set already"),
        ("extraEnv[0].name=SPEGEL_GOSSIP_STATE_DIR", "STATE_DIR is set already"),
        ("extraEnv[0].name=TZ,extraEnv[1].name=TZ", "TZ is set already"),
        ("spegelGossip.minFreeSpace=20", "minFreeSpace"),
        ("spegelGossip.registryFilters[0]=*.corp.example/*", "not a regular expression"),
    ],
)
def test_an_invalid_value_is_rejected(render: Render, setting: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render("--set", setting)


def test_the_schema_lists_exactly_the_chart_values() -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = yaml.safe_load((CHART / "values.schema.json").read_text())

    def compare(values: dict[str, Any], schema: dict[str, Any], where: str) -> None:
        known = schema.get("properties", {})
        if not known:
            return
        assert set(values) == set(known) - ({"enabled", "global"} if where == "values" else set()), where
        for name, value in values.items():
            if isinstance(value, dict):
                compare(value, known[name], f"{where}.{name}")

    compare(values, schema, "values")


def test_the_manifests_match_the_rendered_chart(
    tmp_path: Path, helm: Callable[..., subprocess.CompletedProcess[str]]
) -> None:
    subprocess.run(["sh", "scripts/make", "manifests", str(tmp_path)], cwd=ROOT, check=True, timeout=120)
    kept = ROOT / "deploy" / "manifests"

    assert {path.name for path in tmp_path.iterdir()} == {path.name for path in kept.iterdir()}
    for path in tmp_path.iterdir():
        assert (kept / path.name).read_text() == path.read_text(), "run scripts/make manifests"
