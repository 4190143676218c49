"""Docker with the containerd image store, set up as docs/tasks/other-clients.md describes."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from e2e.clients.programs import Docker, make_etc
from lab import images
from lab.process import wait_until

pytestmark = pytest.mark.matrix
SINCE = "2.4.4"


def docker(node, *arguments):
    return Docker(node).run(*arguments)


@pytest.fixture
def farm(lab):
    with ExitStack() as stack:
        for node in lab.nodes:
            etc = make_etc(node)
            (etc / "docker/certs.d").rmdir()
            (etc / "docker/certs.d").symlink_to(node.hosts)
            stack.enter_context(Docker(node).running(etc))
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
