import pytest

from spegel_gossip.net.clients import (
    Client,
    ContainerdRelease,
    identify,
    is_other_program,
    may_be_runtime,
    split_location,
)
from spegel_gossip.net.http.head import Request


def request_with(user_agent, **headers):
    return Request("GET", "/v2/", {"user-agent": user_agent, **headers}, 0, keeps_alive=True)


@pytest.mark.parametrize(
    ("user_agent", "client"),
    [
        ("containerd/v2.1.4", Client.RUNTIME),
        ("containers/5.39.2 (github.com/containers/image)", Client.STICKY),
        ("cri-o/1.33.0 go/go1.24 os/linux arch/amd64", Client.STICKY),
        ("Buildah/1.28.2", Client.STICKY),
        ("skopeo/1.9.3", Client.STICKY_NO_RETRY),
        ("curl/8", Client.OTHER),
        ("", Client.OTHER),
    ],
)
def test_clients_are_identified_by_user_agent(user_agent, client):
    assert identify(user_agent) is client


@pytest.mark.parametrize(
    ("user_agent", "release"),
    [
        ("containerd/v2.1.4", (2, 1)),
        ("docker/28.5.2 go/go1.25 os/linux containerd-client/2.1.4+unknown storage-driver/overlayfs", (2, 1)),
        ("docker/28.5.2 go/go1.25 os/linux", None),
        ("other/1 containerd-client/2.1.4", None),
    ],
)
def test_containerds_release_is_read_from_its_own_and_dockers_user_agent(user_agent, release):
    assert ContainerdRelease.of(user_agent) == release


@pytest.mark.parametrize(
    ("user_agent", "daemon_version", "is_other"),
    [
        ("containerd/v2.4.3", "v2.4.3", False),
        ("containerd/2.2.1+unknown", "v2.4.3", True),
        ("containerd/2.2.1+unknown", "", True),
        ("containerd/2.4.3+unknown", "2.4.3+unknown", False),
        ("docker/28.5.2 containerd-client/2.1.4+unknown storage-driver/overlayfs", "v2.4.3", True),
    ],
)
def test_docker_and_nerdctl_are_told_from_the_daemon(user_agent, daemon_version, is_other):
    assert is_other_program(request_with(user_agent), daemon_version=daemon_version) is is_other


@pytest.mark.parametrize(
    ("user_agent", "accept", "may_be"),
    [
        ("containerd/v2.4.3", "", True),
        ("fleet/1.0", "application/vnd.oci.image.layer.v1.tar, */*", True),
        ("fleet/1.0", "application/vnd.oci.image.layer.v1.tar; any text, */*", True),
        ("fleet/1.0", "*/*", True),
        ("oras/1.3.3", "", False),
        ("curl/8", "*/*", False),
        ("containers/5.39.2", "*/*", False),
    ],
)
def test_a_replaced_user_agent_does_not_hide_containerd(user_agent, accept, may_be):
    assert may_be_runtime(request_with(user_agent, accept=accept)) is may_be


@pytest.mark.parametrize(
    ("name", "repository", "registry"),
    [
        ("quay.io/team/app", "team/app", "quay.io"),
        ("registry.example_5000/app", "app", "registry.example:5000"),
        ("localhost_5000/app", "app", "localhost:5000"),
        ("library/nginx", "library/nginx", None),
        ("team_1/app", "team_1/app", None),
        ("node.js", "node.js", None),
    ],
)
def test_a_leading_host_name_selects_the_registry(name, repository, registry):
    assert split_location(name) == (registry, repository)
