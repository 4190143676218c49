"""Docker with the containerd image store, set up as docs/tasks/other-clients.md describes."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from lab import images
from lab.absent import not_run
from lab.process import CommandError, Process, run, wait_until

pytestmark = pytest.mark.matrix
SINCE = "2.4.3"

# dockerd has a fixed path for hosts.toml, so each daemon gets a private /etc and /run.
PRIVATE_MOUNTS = """
mount -t tmpfs none /run && mkdir /run/upper /run/work
mount -t overlay none -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
mkdir -p /etc/docker/certs.d && mount --bind "$1" /etc/docker/certs.d
exec dockerd --config-file "$2"
"""


def start_dockerd(node):
    settings = {
        "features": {"containerd-snapshotter": True},
        "containerd": str(node.containerd.socket),
        "hosts": [f"unix://{node.directory}/docker.sock"],
        "data-root": str(node.directory / "docker"),
        "bridge": "none",
        **dict.fromkeys(["iptables", "ip6tables", "ip-forward", "userland-proxy"], False),
    }
    config = node.directory / "daemon.json"
    config.write_text(json.dumps(settings))
    # `ip netns exec` would remount /sys without the cgroups that dockerd requires.
    argv = ["nsenter", f"--net=/run/netns/{node.namespace.name}", "unshare", "--mount"]
    argv += ["sh", "-ec", PRIVATE_MOUNTS, "sh", str(node.hosts), str(config)]
    return Process(argv, log=node.directory / "dockerd.log")


def docker(node, *arguments):
    return run("docker", f"--host=unix://{node.directory}/docker.sock", *arguments)


def is_serving(node):
    try:
        docker(node, "version")
    except CommandError:
        return False
    return True


@pytest.fixture
def farm(lab):
    if not shutil.which("dockerd") or int(re.search(r"\d+", run("dockerd", "--version"))[0]) < 28:
        not_run("dockerd 28 or later is not on PATH (scripts/make docker)")
    with ExitStack() as stack:
        for node in lab.nodes:
            stack.callback(start_dockerd(node).stop)
        logs = [node.directory / "dockerd.log" for node in lab.nodes]
        wait_until(lambda: all(map(is_serving, lab.nodes)), what="dockerd", logs=logs)
        lab.start_nodes("--containerd-namespace=moby")
        lab.nodes[0].wait_settled()
        yield lab


def test_docker_hosts_share_one_download_follow_tags_and_survive_an_outage(farm):
    a, b, _ = farm.nodes
    old, new = images.image(7900, [20 * images.MIB]), images.image(7901)
    name = farm.registry.push(old, "farm/base", "v1")
    farm.registry.namespace.limit_bandwidth(50)

    with ThreadPoolExecutor() as threads:
        outputs = list(threads.map(lambda node: docker(node, "pull", name), farm.nodes))
    assert all(old.root.digest in output for output in outputs)
    assert farm.registry.blob_bytes(old) == pytest.approx(20 * images.MIB, rel=0.1)
    assert [one for one in a.admin("/findings")["findings"] if one["level"] == "fail"] == []

    farm.registry.push(new, "farm/base", "v1")
    assert new.root.digest in docker(a, "pull", name)

    wait_until(
        lambda: b.admin("/explain", image=name)["tag"]["digest"] == new.root.digest, what="the tag to spread"
    )
    farm.registry.stop()
    assert new.root.digest in docker(b, "pull", name)


def test_doctor_ignores_imports_and_sees_a_bypass(farm):
    a, b, _ = farm.nodes
    name, archive = farm.registry.push(images.image(7902), "farm/checked", "v1"), farm.directory / "image.tar"
    docker(a, "pull", name)
    docker(a, "save", "-o", str(archive), name)
    docker(b, "load", "-i", str(archive))
    docker(b, "import", str(archive), f"{name}-local")
    wait_until(lambda: b.admin("/explain", image=f"{name}-local").get("stored"), what="the import")

    output = a.cli("doctor", name)
    assert "Docker pulls through the mirror" in a.cli("doctor")
    assert "is here, pulled in" in output
    assert "bypassing" not in b.cli("doctor")

    file = a.hosts / "registry.lab" / "hosts.toml"
    original = file.read_text()
    file.write_text(original.replace("127.0.0.1", "127.0.0.2"))
    docker(a, "pull", farm.registry.push(images.image(7903), "farm/checked", "v2"))
    file.write_text(original)
    wait_until(lambda: "Docker is bypassing" in json.dumps(a.admin("/findings")), what="the bypass")
