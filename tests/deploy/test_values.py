"""Chart values reach every rendered object unchanged."""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from deploy.rendered import CHART, NODES, SCHEMA, arguments_of, config_of, named
from deploy.variants import CUSTOM, MONITORING

Objects = list[dict[str, Any]]
Render = Callable[..., Objects]

SECTIONS = json.loads((CHART / "sections.json").read_text())
EVERYTHING = [
    *("--set", ",".join(MONITORING)),
    *("--set", "zoneFromNode=true,discovery.kind=kubernetes,namespace.create=true,cleanup.removeState=true"),
    *("--set", "networkPolicy.cilium.enabled=true,startupTaint.enabled=true,priorityClassQuota=true"),
    *("--set", "spegelGossip.warmUpdates=true,spegelGossip.podClients={10.244.0.0/16}"),
]
STANDARD = ["name", "instance", "version", "component", "part-of", "managed-by"]


def texts(schema: dict[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the path, pattern and collection type of every chart value that is or contains a string."""
    for name, child in schema.get("properties", {}).items():
        inner = child.get("items") or child.get("additionalProperties")
        if "string" in child.get("type", ""):
            yield (*path, name), child.get("pattern", ""), ""
        elif isinstance(inner, dict) and inner.get("type") in ("string", ["string", "object"]):
            yield (*path, name), inner.get("pattern", ""), child["type"]
        yield from texts(child, (*path, name))


def values_of(text: Callable[[int, str], str]) -> tuple[dict[str, Any], list[str]]:
    """Build chart values in which `text` generates every string from its index and its pattern."""
    values: dict[str, Any] = {}
    used = []
    for number, (path, pattern, collection) in enumerate(texts(SCHEMA)):
        made = text(number, pattern)
        if made and path[-1] == "podImages":
            made = f"docker.io/{made}"
        if not made or path[-1] in {"interval", "scrapeTimeout"}:  # These must be durations.
            continue
        at = values
        for name in path[:-1]:
            at = at.setdefault(name, {})
        at[path[-1]] = {"array": [made], "object": {"example.com/a": made}}.get(collection, made)
        used.append(made)
    return values, used


def strings_in(value: object) -> Iterator[str]:
    match value:
        case str():
            yield value
        case dict():
            for key, item in value.items():
                yield from strings_in(key)
                yield from strings_in(item)
        case list():
            for item in value:
                yield from strings_in(item)


def scraped(objects: Objects, monitor: str) -> list[str]:
    """Return the Services that a ServiceMonitor selects. Each one becomes a Prometheus job of that name."""
    selector = named(objects, "ServiceMonitor", monitor)["spec"]["selector"]["matchLabels"].items()
    services = [resource["metadata"] for resource in objects if resource["kind"] == "Service"]
    return [service["name"] for service in services if selector <= service["labels"].items()]


def test_strings_are_rendered_unchanged_in_every_object(render: Render, tmp_path: Path) -> None:
    def text(number: int, pattern: str) -> str:
        odd = f'{number}: "it\'s" #{number} {{{{x}}}} \\d'
        if pattern.endswith("fresh:.+)$"):
            return f"{odd}=never"
        if pattern.endswith("cluster)$"):
            return f"{odd}=registry"
        return {"": odd, "^/": f"/{odd}"}.get(pattern, "")

    values, used = values_of(text)
    # The API server allows only letters, digits and hyphens in these names.
    names = {values.pop("fullnameOverride"), values.pop("nameOverride")}
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    found = list(strings_in(render("--values", str(tmp_path / "values.yaml"), *EVERYTHING, key=None)))

    assert [item for item in used if item not in names and not any(item in text for text in found)] == []


@pytest.mark.parametrize("word", ["1234567", "on", "1e3", "null"])
def test_a_name_that_looks_like_a_number_or_boolean_stays_a_string(
    render: Render, tmp_path: Path, word: str
) -> None:
    values, _ = values_of(lambda _, pattern: {"": word, "^/": f"/{word}"}.get(pattern, ""))
    (tmp_path / "values.yaml").write_text(json.dumps(values))

    for resource in render("--values", str(tmp_path / "values.yaml"), *EVERYTHING, key=None):
        assert type(resource["metadata"]["name"]) is str
        if resource["apiVersion"] not in CUSTOM:
            kubernetes_validate.validate(resource, "1.34.0", strict=True)


@pytest.mark.parametrize("label", STANDARD)
def test_a_standard_label_may_be_given_and_selectors_still_match(render: Render, label: str) -> None:
    name = f"app\\.kubernetes\\.io/{label}"
    objects = render("--set", f"commonLabels.{name}=mine,podLabels.{name}=mine", *EVERYTHING)
    daemonset = named(objects, "DaemonSet")["spec"]
    given = {resource["metadata"]["labels"].get(f"app.kubernetes.io/{label}") for resource in objects}

    assert daemonset["selector"]["matchLabels"].items() <= daemonset["template"]["metadata"]["labels"].items()
    assert ("mine" in given) == (label not in {"name", "instance"})
    assert scraped(objects, "mirror-spegel-gossip") == ["mirror-spegel-gossip"]


def test_a_regex_is_escaped_from_kubelet_variable_expansion(render: Render) -> None:
    objects = render("--set-json", 'spegelGossip.registryFilters=["a$(ZONE)"]')
    pod = named(objects, "DaemonSet")["spec"]["template"]["spec"]

    # The kubelet reads $$ as a literal dollar sign.
    assert "--registry-filter=a$$(ZONE)" in pod["containers"][0]["args"]


def test_extra_values_are_rendered_in_the_right_place(render: Render) -> None:
    objects = render(
        *("--set", "serviceAccount.create=false,serviceAccount.name=images,minReadySeconds=5,podLabels.a=b"),
        *("--set", "extraEnv[0].name=TZ,extraEnv[0].value=UTC"),
        *("--set", "extraInitContainers[0].name=first"),
    )
    kubernetes_validate.validate(named(objects, "DaemonSet"), "1.34.0", strict=True)
    daemonset = named(objects, "DaemonSet")["spec"]
    pod = daemonset["template"]["spec"]

    assert daemonset["minReadySeconds"] == 5
    assert daemonset["template"]["metadata"]["labels"]["a"] == "b"
    assert pod["serviceAccountName"] == "images"
    assert not [resource for resource in objects if resource["kind"] == "ServiceAccount"]
    assert {"name": "TZ", "value": "UTC"} in pod["containers"][0]["env"]
    assert [item["name"] for item in pod["initContainers"]] == ["first"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [("hostNetwork=true", "10.0.0.1,fd00::2"), ("hostNetwork=false", None), ("cluster.plaintext=true", None)],
)
def test_seed_hints_need_the_host_network_and_a_key(render: Render, value: str, expected: str | None) -> None:
    objects = render("--set=discovery.seedHints={10.0.0.1,fd00::2}", f"--set={value}")
    mirror = named(objects, "DaemonSet")["spec"]["template"]["spec"]["containers"][0]

    assert {one["name"]: one.get("value") for one in mirror["env"]}.get("SPEGEL_GOSSIP_SEED_HINT") == expected


def test_each_directory_of_a_list_is_mounted(render: Render) -> None:
    directories = ["/etc/containerd/certs.d", "/etc/docker/certs.d"]
    objects = render(
        "--set=spegelGossip.containerdConfigPathLink=true",
        "--set",
        f"spegelGossip.containerdRegistryConfigPath={':'.join(directories)}",
    )
    for name, container in (("", "mirror"), ("", "hosts"), ("-cleanup", "cleanup")):
        spec = named(objects, "DaemonSet", f"mirror-spegel-gossip{name}")["spec"]["template"]["spec"]
        containers = {item["name"]: item for item in [*spec["containers"], *spec.get("initContainers", [])]}
        mounted = {mount["mountPath"]: mount["name"] for mount in containers[container]["volumeMounts"]}
        volumes = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in spec["volumes"]}
        assert [volumes[mounted[directory]] for directory in directories] == directories
    assert f"--hosts-dir={':'.join(directories)}" in arguments_of(objects, NODES[0])


@pytest.mark.parametrize(
    ("certs", "seen"),
    [("/etc/cri/conf.d/hosts", "/host/etc/cri/conf.d"), ("/etc/certs.d", None), ("/certs.d", None)],
)
def test_containerd_config_is_mounted_but_never_a_top_level_directory(
    render: Render, certs: str, seen: str | None
) -> None:
    objects = render("--set", f"spegelGossip.containerdRegistryConfigPath={certs}")
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    for container in spec["containers"]:
        mounts = [mount for mount in container["volumeMounts"] if mount["name"] == "containerd-config"]
        wanted = [] if seen is None else [{"name": "containerd-config", "mountPath": seen, "readOnly": True}]
        assert mounts == wanted


@pytest.mark.parametrize(
    ("certs", "is_mounted"),
    [
        ("/var/lib/rancher/rke2/agent/etc/containerd/certs.d", True),
        ("/var/snap/microk8s/current/args/certs.d", True),
        ("/etc/containerd/certs.d", False),  # Its parent is mounted.
        ("/etc/cri/conf.d/hosts", False),  # Talos could not create the directory.
    ],
)
def test_containerds_default_import_is_mounted_where_it_may_apply(
    render: Render, certs: str, is_mounted: bool
) -> None:
    objects = render("--set", f"spegelGossip.containerdRegistryConfigPath={certs}")
    (container,) = named(objects, "DaemonSet")["spec"]["template"]["spec"]["containers"]
    mount = {"name": "containerd-drop-ins", "mountPath": "/host/etc/containerd/conf.d", "readOnly": True}
    assert (mount in container["volumeMounts"]) == is_mounted


@pytest.mark.parametrize("level", ["INFO", "warn"])
def test_log_level_synonyms_are_accepted(render: Render, level: str) -> None:
    objects = render("--set", f"spegelGossip.logLevel={level}")

    assert config_of(objects, NODES[0]).log_level in {"info", "warning"}


def test_the_mirror_down_alert_uses_the_service_name(render: Render) -> None:
    objects = render("--set", f"fullnameOverride=other,{','.join(MONITORING)}")
    rules = named(objects, "PrometheusRule", "other")["spec"]["groups"][0]["rules"]

    assert scraped(objects, "other") == ["other"]
    down = next(rule["expr"] for rule in rules if rule["alert"] == "SpegelGossipDown")
    assert 'job=~"other"' in down


def test_cilium_without_allow_only_policies_rejects_the_policy(render: Render) -> None:
    objects = render("--set", "networkPolicy.cilium.enabled=true")
    spec = named(objects, "CiliumClusterwideNetworkPolicy")["spec"]

    assert spec["enableDefaultDeny"] == {"ingress": False, "egress": False}
    # Cilium before 1.16 does not support CIDR groups in egress, so it rejects the whole policy.
    assert [rule["toCIDRSet"] for rule in spec["egress"] if "toCIDRSet" in rule] == [
        [{"cidrGroupRef": "spegel-gossip-needs-cilium-1.16"}]
    ]
    assert spec["nodeSelector"] == {}


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("service.registry.port=21501", "cannot listen on one port"),
        ("service.metrics.port=21501", "cannot listen on one port"),
    ],
)
def test_harmful_values_are_rejected_with_a_message(render: Render, setting: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render("--set", setting)


@pytest.mark.parametrize("section", ["spegel", "spegelGossip"])
def test_all_values_of_spegels_chart_get_their_advice_in_one_message(render: Render, section: str) -> None:
    advice = yaml.safe_load((CHART / "spegel-values.yaml").read_text())
    rename = advice.pop("spegel")
    given = [f"--set={path.replace('spegelGossip', section)}=false" for path in advice]

    with pytest.raises(ValueError, match="this is Spegel's image") as refusal:
        render(*given, "--set=image.repository=example.com/spegel-org/spegel")

    assert [path for path, text in advice.items() if f"- {path}: {text}" not in str(refusal.value)] == []
    assert (rename in str(refusal.value)) == (section == "spegel")


def test_one_run_lists_all_that_must_change_in_a_file_for_spegel(render: Render, tmp_path: Path) -> None:
    lines = [
        *("spegel:", "  appendMirrors: true", "  mirrorTimeout: 1s", "  containerdSock: /run/k3s/c.sock"),
        *("service:", "  registry:", "    hostPort: 29999", "networkPolicy:", "  enabled: true"),
    ]
    file = tmp_path / "values.yaml"
    file.write_text("\n".join(lines))
    with pytest.raises(ValueError, match="rename this section") as refusal:
        render(f"--values={file}")

    refused = tuple(re.findall(r"^- \S*\.(\w+)", str(refusal.value), re.MULTILINE))
    kept = [line for line in lines[1:] if not line.strip().startswith(refused)]
    file.write_text("\n".join(["spegelGossip:", *kept]))

    assert render(f"--values={file}") == render("--set=spegelGossip.containerdSock=/run/k3s/c.sock")


@pytest.mark.parametrize("depth", [0, 1])
def test_an_empty_section_means_its_defaults(render: Render, depth: int) -> None:
    emptied = [path for path in SECTIONS if path.count(".") == depth and path != "cluster"]
    given = ("--set=cluster.plaintext=true",)

    assert render(*given, *(f"--set={path}=null" for path in emptied), key=None) == render(*given, key=None)


def test_the_copy_of_the_defaults_is_up_to_date() -> None:
    printed = subprocess.check_output([sys.executable, CHART.parents[1] / "scripts/lib/render_sections.py"])

    assert json.loads(printed) == SECTIONS, "run scripts/make manifests"


def test_an_emptied_value_is_either_optional_or_reported(render: Render) -> None:
    def dispensable(schema: dict[str, Any], path: str = "") -> Iterator[str]:
        for name, child in schema["properties"].items():
            if "properties" in child:
                yield from dispensable(child, f"{path}{name}.")
            elif name not in schema.get("required", ()):
                yield f"{path}{name}"

    emptied = set(dispensable(SCHEMA)) - {"cluster.key.existingSecret", "global"}
    objects = render("--set", ",".join(f"{name}=null" for name in sorted(emptied)))

    assert not [text for text in strings_in(objects) if "<nil>" in text]
    for resource in objects:
        kubernetes_validate.validate(resource, "1.34.0", strict=True)
    with pytest.raises(ValueError, match="missing property 'port'"):
        render("--set", "service.registry.port=null")


def test_an_upgrade_that_reuses_the_values_of_the_last_release_changes_nothing(render: Render) -> None:
    """`helm upgrade --reuse-values` leaves out the defaults of values that are new."""
    [record] = (Path(__file__).parents[1] / "golden").glob("released-*.json")
    released = json.loads(record.read_text())["values"]

    def added(values: dict[str, Any], path: str = "") -> Iterator[str]:
        for name, value in values.items():
            here = f"{path}{name}"
            if not any(f"{item}.".startswith(f"{here}.") for item in released):
                yield here
            elif isinstance(value, dict):
                yield from added(value, f"{here}.")

    new = added(yaml.safe_load((CHART / "values.yaml").read_text()))

    assert render(*(f"--set={name}=null" for name in new)) == render()
