"""What people write into values.yaml arrives as they wrote it, in every object."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from deploy.test_chart import CHART, NODES, arguments_of, config_of, named
from deploy.variants import CUSTOM, MONITORING

Objects = list[dict[str, Any]]
Render = Callable[..., Objects]

SCHEMA = json.loads((CHART / "values.schema.json").read_text())
EVERYTHING = [
    *("--set", ",".join(MONITORING)),
    *("--set", "zoneFromNode=true,discovery.kind=kubernetes,namespace.create=true,cleanup.removeState=true"),
    *("--set", "networkPolicy.cilium.enabled=true,startupTaint.enabled=true,priorityClassQuota=true"),
]
STANDARD = ["name", "instance", "version", "component", "part-of", "managed-by"]


def texts(schema: dict[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Every value that is a text or has texts: where it is, its pattern, and what it is a collection of."""
    for name, one in schema.get("properties", {}).items():
        inner = one.get("items") or one.get("additionalProperties")
        if "string" in one.get("type", ""):
            yield (*path, name), one.get("pattern", ""), ""
        elif isinstance(inner, dict) and inner.get("type") == "string":
            yield (*path, name), inner.get("pattern", ""), one["type"]
        yield from texts(one, (*path, name))


def values_of(text: Callable[[int, str], str]) -> tuple[dict[str, Any], list[str]]:
    """Values in which every text is what `text` makes of its number and its pattern."""
    values: dict[str, Any] = {}
    used = []
    for number, (path, pattern, collection) in enumerate(texts(SCHEMA)):
        made = text(number, pattern)
        if not made:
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
            for key, one in value.items():
                yield from strings_in(key)
                yield from strings_in(one)
        case list():
            for one in value:
                yield from strings_in(one)


def scraped(objects: Objects, monitor: str) -> list[str]:
    """The Services that a ServiceMonitor selects; each gives its name to a job."""
    selector = named(objects, "ServiceMonitor", monitor)["spec"]["selector"]["matchLabels"].items()
    services = [one["metadata"] for one in objects if one["kind"] == "Service"]
    return [one["name"] for one in services if selector <= one["labels"].items()]


def test_a_text_stays_the_text_that_it_was_in_every_object(render: Render, tmp_path: Path) -> None:
    def text(number: int, pattern: str) -> str:
        odd = f'{number}: "it\'s" #{number} {{{{x}}}} \\d'
        if pattern.endswith("fresh:.+)$"):
            return f"{odd}=never"
        if pattern.endswith("cluster)$"):
            return f"{odd}=registry"
        return {"": odd, "^/": f"/{odd}"}.get(pattern, "")

    values, used = values_of(text)
    # Of these the API server takes letters, digits and hyphens alone.
    names = {values.pop("fullnameOverride"), values.pop("nameOverride")}
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    found = list(strings_in(render("--values", str(tmp_path / "values.yaml"), *EVERYTHING, key=None)))

    assert [one for one in used if one not in names and not any(one in text for text in found)] == []


@pytest.mark.parametrize("word", ["1234567", "on", "1e3", "null"])
def test_a_name_that_looks_like_a_number_or_a_switch_is_a_name(
    render: Render, tmp_path: Path, word: str
) -> None:
    values, _ = values_of(lambda _, pattern: {"": word, "^/": f"/{word}"}.get(pattern, ""))
    (tmp_path / "values.yaml").write_text(json.dumps(values))

    for one in render("--values", str(tmp_path / "values.yaml"), *EVERYTHING, key=None):
        assert type(one["metadata"]["name"]) is str
        if one["apiVersion"] not in CUSTOM:
            kubernetes_validate.validate(one, "1.34.0", strict=True)


@pytest.mark.parametrize("label", STANDARD)
def test_a_standard_label_may_be_given_and_selectors_still_match(render: Render, label: str) -> None:
    name = f"app\\.kubernetes\\.io/{label}"
    objects = render("--set", f"commonLabels.{name}=mine,podLabels.{name}=mine", *EVERYTHING)
    daemonset = named(objects, "DaemonSet")["spec"]
    given = {one["metadata"]["labels"].get(f"app.kubernetes.io/{label}") for one in objects}

    assert daemonset["selector"]["matchLabels"].items() <= daemonset["template"]["metadata"]["labels"].items()
    assert ("mine" in given) == (label not in {"name", "instance"})
    assert scraped(objects, "mirror-spegel-gossip") == ["mirror-spegel-gossip"]


def test_an_expression_is_not_taken_for_a_variable_of_the_kubelet(render: Render) -> None:
    objects = render("--set-json", 'spegelGossip.registryFilters=["a$(ZONE)"]')
    pod = named(objects, "DaemonSet")["spec"]["template"]["spec"]

    # $$ is the kubelet's way to write one dollar.
    assert "--registry-filter=a$$(ZONE)" in pod["containers"][0]["args"]


def test_additions_are_where_they_belong(render: Render) -> None:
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
    assert not [one for one in objects if one["kind"] == "ServiceAccount"]
    assert {"name": "TZ", "value": "UTC"} in pod["containers"][0]["env"]
    assert [one["name"] for one in pod["initContainers"]] == ["first", "hosts"]


def test_each_directory_of_a_list_is_mounted(render: Render) -> None:
    directories = ["/etc/containerd/certs.d", "/etc/docker/certs.d"]
    objects = render("--set", f"spegelGossip.containerdRegistryConfigPath={':'.join(directories)}")
    for name, container in (("", "mirror"), ("", "hosts"), ("-cleanup", "cleanup")):
        spec = named(objects, "DaemonSet", f"mirror-spegel-gossip{name}")["spec"]["template"]["spec"]
        containers = {one["name"]: one for one in [*spec["containers"], *spec.get("initContainers", [])]}
        mounted = {one["mountPath"]: one["name"] for one in containers[container]["volumeMounts"]}
        volumes = {one["name"]: one.get("hostPath", {}).get("path") for one in spec["volumes"]}
        assert [volumes[mounted[directory]] for directory in directories] == directories
    assert f"--hosts-dir={':'.join(directories)}" in arguments_of(objects, NODES[0])


@pytest.mark.parametrize(
    ("certs", "seen"),
    [("/etc/cri/conf.d/hosts", "/host/etc/cri/conf.d"), ("/etc/certs.d", None), ("/certs.d", None)],
)
def test_containerds_own_configuration_can_be_read_and_no_directory_of_the_whole_system(
    render: Render, certs: str, seen: str | None
) -> None:
    objects = render("--set", f"spegelGossip.containerdRegistryConfigPath={certs}")
    spec = named(objects, "DaemonSet")["spec"]["template"]["spec"]
    for container in [*spec["initContainers"], *spec["containers"]]:
        mounts = [one for one in container["volumeMounts"] if one["name"] == "containerd-config"]
        wanted = [] if seen is None else [{"name": "containerd-config", "mountPath": seen, "readOnly": True}]
        assert mounts == wanted


@pytest.mark.parametrize("level", ["INFO", "warn"])
def test_the_log_level_is_written_as_elsewhere(render: Render, level: str) -> None:
    objects = render("--set", f"spegelGossip.logLevel={level}")

    assert config_of(objects, NODES[0]).log_level in {"info", "warning"}


def test_the_alert_of_a_mirror_that_is_down_watches_the_service_by_its_name(render: Render) -> None:
    objects = render("--set", f"fullnameOverride=other,{','.join(MONITORING)}")
    rules = named(objects, "PrometheusRule", "other")["spec"]["groups"][0]["rules"]

    assert scraped(objects, "other") == ["other"]
    down = next(rule["expr"] for rule in rules if rule["alert"] == "SpegelGossipDown")
    assert 'job=~"other"' in down


def test_a_cilium_that_cannot_only_allow_refuses_the_policy(render: Render) -> None:
    objects = render("--set", "networkPolicy.cilium.enabled=true")
    spec = named(objects, "CiliumClusterwideNetworkPolicy")["spec"]

    assert spec["enableDefaultDeny"] == {"ingress": False, "egress": False}
    # Before 1.16 a group of addresses is an error in egress; with it, the agent takes nothing of the policy.
    assert [rule["toCIDRSet"] for rule in spec["egress"] if "toCIDRSet" in rule] == [
        [{"cidrGroupRef": "spegel-gossip-needs-cilium-1.16"}]
    ]
    assert spec["nodeSelector"] == {}


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("service.registry.port=29501", "cannot listen on one port"),
        ("service.metrics.port=29501", "cannot listen on one port"),
        (
            "networkPolicy.cilium.enabled=true,networkPolicy.metricsFrom[0].ipBlock.cidr=::/0",
            "let everybody in",
        ),
    ],
)
def test_what_would_do_harm_is_refused_with_a_sentence(render: Render, setting: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        render("--set", setting)


def test_a_value_that_was_emptied_is_done_without_or_asked_for(render: Render) -> None:
    """Helm takes the default away where a section has nothing below it."""

    def dispensable(schema: dict[str, Any], path: str = "") -> Iterator[str]:
        for name, one in schema["properties"].items():
            if name not in schema.get("required", ()):
                yield f"{path}{name}"
            elif "properties" in one:
                yield from dispensable(one, f"{path}{name}.")

    emptied = set(dispensable(SCHEMA)) - {"cluster.key.existingSecret", "global"}
    objects = render("--set", ",".join(f"{name}=null" for name in sorted(emptied)))

    assert not [text for text in strings_in(objects) if "<nil>" in text]
    for one in objects:
        kubernetes_validate.validate(one, "1.34.0", strict=True)
    with pytest.raises(ValueError, match="service is required"):
        render("--set", "service=null")


def test_an_upgrade_that_reuses_the_values_of_the_last_release_changes_nothing(render: Render) -> None:
    """`helm upgrade --reuse-values` leaves out the defaults of values that are new."""
    released = json.loads((Path(__file__).parents[1] / "golden" / "released-0.1.0.json").read_text())[
        "values"
    ]

    def added(values: dict[str, Any], path: str = "") -> Iterator[str]:
        for name, value in values.items():
            here = f"{path}{name}"
            if not any(f"{one}.".startswith(f"{here}.") for one in released):
                yield here
            elif isinstance(value, dict):
                yield from added(value, f"{here}.")

    new = added(yaml.safe_load((CHART / "values.yaml").read_text()))

    assert render(*(f"--set={name}=null" for name in new)) == render()


def test_the_readme_speaks_of_every_value() -> None:
    readme = (CHART / "README.md").read_text()
    values = yaml.safe_load((CHART / "values.yaml").read_text())

    assert [name for name in values if f"`{name}`" not in readme] == []
