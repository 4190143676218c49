from ipaddress import ip_address, ip_network

import pytest

from spegel_gossip.admission.names import Origin
from spegel_gossip.admission.pods import (
    ListedRepositories,
    PartAccess,
    is_served_client,
    may_read_part,
    may_record_name,
)
from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.swim.address import Address


@pytest.mark.parametrize(
    ("text", "name", "is_listed"),
    [
        (r"docker\.io/library/", "alpine", True),
        ("^index.docker.io/library/", "alpine", True),
        ("docker.io/library/", "team/library/app", False),
        ("docker.io", "team/app", True),
        ("docker.io", "docker.io.example.com/team/app", False),
        ("docker.io", "docker.io:8080/team/app", False),
        ("ghcr.io/", "ghcr-io:443/team/app", False),
        ("ghcr.io/team/|.*", "example.com/team/app", False),
        ("quay.io/(fedora|centos)/", "quay.io/centos/centos:9", True),
        ("localhost:5000/", "localhost:5000/app", True),
    ],
)
def test_a_pattern_lists_repositories_of_one_registry(text, name, is_listed):
    assert ListedRepositories.parse(text).has(Reference.parse(name)) is is_listed


@pytest.mark.parametrize(
    "text", ["", ".*", "library/", "(docker|quay).io/", r".*\.example\.com/", "docker.io/("]
)
def test_a_pattern_must_begin_with_a_registrys_name(text):
    with pytest.raises(ConfigError, match="write one registry"):
        ListedRepositories.parse(text)


@pytest.mark.parametrize(
    ("address", "is_served"),
    [("10.244.3.4", True), ("192.168.0.2", True), ("::1", True), ("192.168.0.3", False), ("fd00::1", False)],
)
def test_only_pods_and_nodes_are_served(address, is_served):
    known = {"pod_networks": [ip_network("10.244.0.0/16")], "node_addresses": [ip_address("192.168.0.2")]}

    assert is_served_client(ip_address(address), **known) is is_served


def test_the_clusters_records_decide_only_if_the_registry_does_not_answer():
    readable = {
        (access, is_listed)
        for access in PartAccess
        for is_listed in (False, True)
        if may_read_part(access, is_listed_by_public_image=is_listed)
    }

    assert readable == {(PartAccess.SHOWN, False), (PartAccess.SHOWN, True), (PartAccess.UNKNOWN, True)}


def test_a_build_cannot_move_an_import_or_a_tag_that_the_cluster_resolves():
    assert may_record_name(ResolvePolicy.PUBLIC, Origin.PULLED)
    assert not may_record_name(ResolvePolicy.FALLBACK, Origin.IMPORTED)
    assert not may_record_name(ResolvePolicy.CLUSTER, Origin.PULLED)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"pod_clients": ()}, "needs --pod-client"),
        ({"store": Store.LAYOUT}, "needs --store containerd"),
        ({"pod_listen": Address("127.0.0.1", 21500)}, "--pod-listen"),
    ],
)
def test_contradictory_settings_are_refused(settings, words):
    valid = {
        "pod_images": (ListedRepositories.parse("docker.io/"),),
        "pod_clients": (ip_network("10.0.0.0/8"),),
    }

    with pytest.raises(ConfigError, match=words):
        NodeConfig(plaintext=True, **valid | settings)
