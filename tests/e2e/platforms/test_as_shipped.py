"""The mirror with only the mounts and capabilities of the chart or the unit, on each platform's settings."""

import os
import random
import shutil
import socket
import ssl
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from integration.net.wire.certificates import Authority
from lab import images
from lab.built import splitting_containerd
from lab.front import Front
from lab.kubelet import enable_cri, pull
from lab.platforms import (
    CERTS,
    DEPLOY,
    DISCARDS,
    DOCKER_CERTS,
    LOCAL_PULLS,
    MIRROR,
    PLATFORMS,
    Platform,
    default_chart,
    gke_file,
    platform_like,
)
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER
from lab.shipped import herd_copies, wait_probed
from lab.stock_registry import SYSTEM_CAS

IS_STOCK = True
SINCE = "2.2.6"

LOGIN = (USER, PASSWORD)


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


def push(lab, seed, repository="team/app"):
    """Point `latest` to a new image, and return the image's ID."""
    image = images.image(seed, [20_000])
    lab.registry.push(image, repository)
    return next(blob.digest for blob in image.blobs if "config" in blob.media_type)


def hold(node, name, login=None):
    assert pull(node, name, login).error == ""
    node.wait_holders(name, node.name)
    wait_probed(node)


def private_ca(lab, directory):
    return {str(SYSTEM_CAS): "", f"{directory}/{HOST}/ca.crt": lab.registry.authority.read_text()}


NAMES = ["unit", "unit-k3s", *sorted(path.stem for path in DEPLOY.glob("platforms/*.yaml"))]


@pytest.mark.parametrize("name", [name if name in {"unit", "gke"} else matrix(name) for name in NAMES])
def test_a_cold_herd_costs_one_copy_and_an_outage_is_covered(lab, boot, name):
    nodes = boot(PLATFORMS[name])
    for node in nodes:
        # GKE's last host. The lab has no DNS server, and a lookup that hangs makes a check inconclusive.
        node.write("/etc/hosts", f"{lab.registry.hosts_file.read_text()}\n127.0.0.1 docker.io\n")
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes) == 1
    wait_until(lambda: not nodes[0].problems(), what="a clean doctor", logs=[nodes[0].log])
    findings = str(nodes[0].admin("/findings"))
    lacking = [what for what in ("cookie", "TLS") if f"has no {what}" in findings]
    assert lacking == {"gke": ["TLS"], "bottlerocket": ["cookie", "TLS"]}.get(name, [])

    nodes[0].wait_holders("docker.io/team/herd1:latest", "a", "b", "c")
    nodes[0].wait_covered("docker.io/team/herd1:latest")
    lab.registry.stop()
    assert pull(nodes[0], "docker.io/team/herd1").error == ""


@pytest.mark.parametrize("name", ["kubeadm", matrix("unit")])
def test_a_job_on_the_host_network_can_listen_on_pytorchs_ports(lab, boot, name):
    nodes = boot(PLATFORMS[name], count=2)
    lab.start_nodes(nodes=nodes)

    with ExitStack() as job:
        with nodes[0].namespace.entered():
            for port in (29500, 29501, 29502):
                job.enter_context(socket.create_server(("", port)))

        assert herd_copies(lab, nodes) == 1


def test_the_pod_leaves_dockers_directory_alone_and_its_ca_keeps_working(lab, boot):
    files = private_ca(lab, DOCKER_CERTS)
    nodes = boot(platform_like("kubeadm", settings=LOCAL_PULLS, files=files), count=2)
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes, HOST) == 2
    assert [*nodes[0].path("/etc").rglob("hosts.toml")] == []
    assert f"copy the folders in {DOCKER_CERTS} into {CERTS}" in str(nodes[0].problems())

    for node in nodes:
        shutil.copytree(node.path(DOCKER_CERTS), node.path(CERTS), dirs_exist_ok=True)
        os.utime(node.path(f"{CERTS}/{HOST}"), (0, 0))  # The mirror would wait for a new folder.
    files = [node.path(f"{CERTS}/{name}/hosts.toml") for node in nodes for name in ("_default", HOST)]
    wait_until(lambda: all(file.exists() for file in files), what="the mirror's entries")

    assert herd_copies(lab, nodes, HOST, seed=2) == 1
    assert [*nodes[0].path(DOCKER_CERTS).rglob("hosts.toml")] == []


def test_a_configuration_file_that_the_pod_cannot_find_is_not_taken_for_the_defaults(lab, boot):
    files = private_ca(lab, DOCKER_CERTS)
    nodes = boot(platform_like("kubeadm", settings=LOCAL_PULLS, files=files, config="/etc/own.toml"), count=2)
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes, HOST) == 2
    assert f"copy the folders in {DOCKER_CERTS}" in str(nodes[0].problems())


@pytest.mark.matrix
@pytest.mark.parametrize("shipped", ["platforms/kubeadm.yaml", "systemd/config.toml", None])
@pytest.mark.parametrize("is_running", [False, True], ids=["before the install", "under a running mirror"])
def test_containerd_is_upgraded_to_one_that_splits_the_list(lab, boot, shipped, is_running):
    nodes = boot(Platform(shipped=shipped, files=private_ca(lab, DOCKER_CERTS)), count=2)
    name, image = f"{HOST}/team/app", push(lab, 11)
    if is_running:
        lab.start_nodes(nodes=nodes)
    assert pull(nodes[0], name).error
    assert "unknown authority" in nodes[0].containerd.log.read_text()

    for node in nodes:
        os.utime(node.path(f"{DOCKER_CERTS}/{HOST}"), (0, 0))  # The mirror would wait for a new folder.
        node.containerd.build = replace(node.containerd.build, daemon=splitting_containerd())
    enable_cri(nodes)
    if is_running:
        wait_until(lambda: not any(one.path(f"{CERTS}/_default").exists() for one in nodes), what="the move")
    else:
        lab.start_nodes(nodes=nodes)

    assert pull(nodes[0], name).image_id == image
    if shipped:
        assert f"copy the folders in {DOCKER_CERTS}" in str(nodes[0].problems())
    else:
        assert f"--hosts-dir {CERTS}:{DOCKER_CERTS}" in str(nodes[0].problems())
        assert "misreads" not in str(nodes[0].problems())


@pytest.mark.parametrize("later", [matrix(DOCKER_CERTS), "/etc/unmounted"])
def test_the_mirror_gives_way_when_containerd_begins_to_read_a_later_directory(lab, boot, later):
    (node,) = boot(default_chart(settings=LOCAL_PULLS, files=private_ca(lab, later)), count=1)
    lab.start_nodes(nodes=[node])
    image = push(lab, 2)
    assert node.path(f"{CERTS}/_default").exists()

    node.reconfigure(replace(node.platform, config_path=f"{CERTS}:{later}"))

    wait_until(lambda: not node.path(f"{CERTS}/_default").exists(), what="the removal", logs=[node.log])
    assert pull(node, f"{HOST}/team/app").image_id == image
    assert f"--hosts-dir {CERTS}:{later}" in str(node.problems())


@pytest.mark.parametrize("kind", [matrix("gke"), "mirrors", matrix("unmounted")])
def test_a_healthy_cache_behind_the_mirror_decides_while_the_registry_fails(lab, boot, tmp_path, kind):
    files = Authority(tmp_path).issue("origin", lab.registry.namespace.address)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    lab.registry.start(is_private=True)
    with closing(Front(lab.registry, tls)) as origin:
        origin.rule = lambda _request: 404
        registry, hosts = origin.url.removeprefix("https://"), [MIRROR, lab.registry.url]
        listed = gke_file(registry, [{"host": host} for host in hosts])
        platform = {
            "gke": platform_like("gke", files=listed),
            "mirrors": Platform(
                shipped="platforms/bottlerocket.yaml", settings=f'registry.mirrors."*".endpoint = {hosts}'
            ),
            "unmounted": Platform(
                shipped="platforms/gke.yaml",
                config_path="/etc/else",
                files={"/etc/else/_default/hosts.toml": "".join(listed.values())},
            ),
        }[kind]
        trust = {str(SYSTEM_CAS): lab.registry.authority.read_text() + files.authority.read_text()}
        (node,) = boot(replace(platform, files=platform.files | trust), count=1)
        node.more_flags = (*node.more_flags, "--resolve-policy=.=fallback")
        lab.start_nodes(nodes=[node])
        name = f"{registry}/team/app:latest"
        push(lab, 3)
        hold(node, name, LOGIN)
        new = push(lab, 4)

        origin.rule = lambda _request: 503

        assert pull(node, name).image_id is None
        assert pull(node, name, LOGIN).image_id == new
    lab.registry.stop()
    assert (pull(node, name, LOGIN).image_id is None) == (kind == "unmounted")
    assert ("cannot read /etc/else" in str(node.problems())) == (kind == "unmounted")


def test_the_old_copy_of_a_moved_store_is_not_used(lab, boot):
    nodes = boot(default_chart())
    push(lab, 8)
    for node in nodes:
        assert pull(node, f"{HOST}/team/app").error == ""
        node.containerd.stop()
        shutil.copytree(node.containerd.root, node.path("/var/data"))
        node.reconfigure(replace(node.platform, root="/var/data"))
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes) == 1
    assert "cannot be read under /var/data" in str(nodes[0].problems())


@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(8))
def test_drawn_settings_pull_as_before_and_cost_one_copy_unless_doctor_says_why(lab, boot, seed):
    rng = random.Random(seed)
    directories = rng.sample([CERTS, DOCKER_CERTS, "/etc/unmounted"], rng.randrange(4))
    settings = rng.sample([LOCAL_PULLS, DISCARDS, "use_local_image_pull = true"], rng.randrange(3))
    platform = Platform(
        shipped=rng.choice([None, "platforms/kubeadm.yaml", "platforms/eks.yaml", "systemd/config.toml"]),
        config_path=":".join(directories),
        settings="\n".join(settings),
        files=private_ca(lab, rng.choice(directories or [CERTS, DOCKER_CERTS])),
        config=rng.choice(["/etc/containerd/config.toml", "/etc/elsewhere/containerd.toml"]),
        root=rng.choice(["/var/lib/containerd", "/var/data"]),
    )
    nodes = boot(platform, count=2)
    push(lab, 10)
    if pull(nodes[0], f"{HOST}/team/app").error:  # This containerd does not read the CA's directory.
        for node in nodes:
            node.write(SYSTEM_CAS, lab.registry.authority.read_text())
        enable_cri(nodes)
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes, HOST) == 1 or any("content" not in one for one in nodes[0].problems())
