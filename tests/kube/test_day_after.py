"""The manual's recipes for a running cluster."""

import json
from pathlib import Path

import pytest

from kube.documents import code_block
from kube.objects import pod
from kubelab.archives import program_image
from kubelab.programs import program
from lab.images import MIB
from lab.process import CommandError, wait_until
from lab.registry import HOST, PASSWORD, USER

pytestmark = pytest.mark.matrix

VALUES = ("service.registry.port=950", "securityContext.capabilities.add={NET_BIND_SERVICE}")
"""The security page's privileged port."""

PROVIDERS = Path("/var/lib/rancher/credentialprovider")
PROVIDER_API = "credentialprovider.kubelet.k8s.io/v1"


def test_a_bundle_leaves_the_pod(cluster, release):
    doctor = "kubectl -n spegel-gossip exec daemonset/spegel-gossip -- spegel-gossip doctor"

    assert "spegel-gossip/log.txt" in cluster.shell(f"{doctor} --bundle - | tar tz").split()


def test_with_the_nodes_cas_a_repository_counts_as_public(cluster, release):
    values = cluster.directory / "ca.yaml"
    values.write_text(code_block("docs/installation.md", "name: node-ca", language="yaml"))
    release.begin_upgrade("updateStrategy.rollingUpdate.maxUnavailable=100%", file=values)
    release.wait_ready(len(cluster.nodes))
    saved = cluster.server.machine.path(Path("/var/lib/spegel-gossip/facts.json"))

    cluster.server.pull(cluster.push(program_image(program("pause"), layers={85: MIB}), "team/ca", "v1"))

    def is_public():
        facts = json.loads(saved.read_text())["facts"] if saved.exists() else []
        return any(kind == "public" and "team/ca" in subject for kind, subject, *_ in facts)

    wait_until(is_public, what="the repository to count as public")


def test_a_credential_provider_logs_in_and_the_layers_come_from_a_peer(cluster, release):
    flags = (f"config={PROVIDERS}/config.yaml", f"bin-dir={PROVIDERS}/bin")
    (node,) = cluster.prepare_nodes(kubelet_flags=[f"image-credential-provider-{one}" for one in flags])
    provider = {
        "name": "lab",
        "apiVersion": PROVIDER_API,
        "matchImages": [HOST],
        "defaultCacheDuration": "0s",
    }
    config = {"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig"}
    response = {"apiVersion": PROVIDER_API, "kind": "CredentialProviderResponse", "cacheKeyType": "Image"}
    response["auth"] = {HOST: {"username": USER, "password": PASSWORD}}
    script = cluster.directory / "provider"
    script.write_text(f"#!/bin/sh\necho '{json.dumps(response)}'\n")
    script.chmod(0o755)
    node.machine.copy(script, PROVIDERS / "bin/lab")
    node.machine.write(PROVIDERS / "config.yaml", json.dumps(config | {"providers": [provider]}))
    cluster.start_nodes([node])
    release.wait_ready(len(cluster.nodes))
    reference = cluster.push(program_image(program("pause"), layers={86: MIB}), "team/provided", "v1")
    cluster.server.pull(reference)
    release.wait_holder(node, reference, cluster.server.name)
    cluster.registry.start(is_private=True)
    cluster.registry.forget()
    with pytest.raises(CommandError):
        node.pull(reference)  # only the kubelet asks the provider

    cluster.apply(pod("provided", reference, node=node.name))

    release.wait_running("provided")
    assert not any(one.is_blob for one in cluster.registry.requests())
    cluster.kubectl("delete", "pod", "provided")
    cluster.remove_node(node)
