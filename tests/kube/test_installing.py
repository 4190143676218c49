"""The chart against a real API server: validation, key retention and ServiceAccount permissions."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from deploy.variants import CUSTOM, VARIANTS
from kubelab.cluster import KubeCluster
from lab.process import CommandError

CHART = str(Path(__file__).resolve().parents[2] / "deploy" / "chart")
# Prevents the pods of these releases from being scheduled.
NOWHERE = ("--no-hooks", "--set-string=nodeSelector.nowhere=true")
ACCOUNT = "mirror-spegel-gossip"


@pytest.fixture
def namespace(cluster: KubeCluster, request: pytest.FixtureRequest) -> Iterator[str]:
    name = re.sub(r"[^a-z0-9]+", "-", request.node.name)[:60].strip("-")
    cluster.kubectl("create", "namespace", name)
    yield name
    # Later tests share the cluster, and the plugin would ask them which release they mean.
    cluster.helm("uninstall", "mirror", "--namespace", name, "--no-hooks", "--ignore-not-found")


def key_of(cluster: KubeCluster, namespace: str) -> str:
    key: str = cluster.get("secret", "mirror-spegel-gossip-key", "-n", namespace)["data"]["key"]
    return key


@pytest.mark.parametrize("variant", list(VARIANTS))
def test_the_api_server_accepts_every_variant_of_the_chart(cluster: KubeCluster, variant: str) -> None:
    settings = ("--set", "cluster.key.existingSecret=a-key", *VARIANTS[variant])
    rendered = cluster.helm("template", "mirror", CHART, "--namespace", "default", *settings)
    objects = [one for one in yaml.safe_load_all(rendered) if one and one["apiVersion"] not in CUSTOM]

    printed = cluster.kubectl(
        *("apply", "--dry-run=server", "--validate=strict", "-o", "name", "-f", "-"),
        stdin=yaml.safe_dump_all(objects),
    )

    assert len(printed.split()) == len(objects)


def test_the_key_is_generated_once_and_survives_upgrades_and_uninstall(
    cluster: KubeCluster, namespace: str
) -> None:
    where = ("mirror", CHART, "--namespace", namespace, *NOWHERE)
    cluster.helm("install", *where)
    first = key_of(cluster, namespace)
    cluster.helm("upgrade", *where, "--set", "spegelGossip.logLevel=debug")
    assert key_of(cluster, namespace) == first
    annotations = cluster.get("secret", "mirror-spegel-gossip-key", "-n", namespace)["metadata"][
        "annotations"
    ]
    assert annotations["helm.toolkit.fluxcd.io/driftDetection"] == "disabled"

    cluster.helm("uninstall", "mirror", "--namespace", namespace, "--no-hooks")
    assert key_of(cluster, namespace) == first
    cluster.helm("install", *where)
    assert key_of(cluster, namespace) == first


def test_the_key_is_deleted_with_the_release_on_request(cluster: KubeCluster, namespace: str) -> None:
    remove = ("--set", "cleanup.removeKey=true")
    cluster.helm("install", "mirror", CHART, "--namespace", namespace, *NOWHERE, *remove)
    cluster.helm("uninstall", "mirror", "--namespace", namespace, "--no-hooks")

    with pytest.raises(CommandError, match="NotFound"):
        key_of(cluster, namespace)


def test_the_account_may_read_what_its_settings_need_and_nothing_else(
    cluster: KubeCluster, namespace: str
) -> None:
    def may(*question: str) -> bool:
        account = f"--as=system:serviceaccount:{namespace}:{ACCOUNT}"
        try:
            cluster.kubectl(account, "get", *question)
        except CommandError as error:
            if "Forbidden" not in error.output:
                raise
            return False
        return True

    slices, nodes = ("endpointslices", "-n", namespace), ("node", cluster.nodes[0].name)
    where = ("mirror", CHART, "--namespace", namespace, *NOWHERE)
    cluster.helm("install", *where)
    assert [may(*slices), may(*nodes)] == [False, False]

    cluster.helm("upgrade", *where, "--set", "discovery.kind=kubernetes")
    assert [may(*slices), may(*nodes)] == [True, False]

    cluster.helm("upgrade", *where, "--set", "zoneFromNode=true")
    assert [may(*slices), may(*nodes)] == [False, True]
    for refused in (
        ("endpointslices", "-n", "default"),
        ("secrets", "-n", namespace),
        ("pods", "-n", namespace),
    ):
        assert not may(*refused)


def test_a_changed_peer_port_is_applied_as_rendered(cluster: KubeCluster, namespace: str) -> None:
    def declared_ports(one: dict) -> list:
        spec = one["spec"]["template"]["spec"]["containers"][0] if one["kind"] == "DaemonSet" else one["spec"]
        return [(port["name"], port.get("port") or port["containerPort"]) for port in spec["ports"]]

    where = ("mirror", CHART, "--namespace", namespace, *NOWHERE)
    cluster.helm("install", *where)
    cluster.helm("upgrade", *where, "--set=service.router.port=21501")

    for one in yaml.safe_load_all(cluster.helm("get", "manifest", "mirror", "--namespace", namespace)):
        if one["kind"] in {"DaemonSet", "Service"}:
            live = cluster.get(one["kind"], one["metadata"]["name"], "-n", namespace)
            assert declared_ports(live) == declared_ports(one)
