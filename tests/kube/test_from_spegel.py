"""Migration from Spegel as in docs/installation.md, on nodes whose certs.d Spegel manages."""

import shutil

from kube.documents import code_block
from kube.release import IMAGE, Release
from kube.spegel import BACKUP, Spegel
from kubelab.archives import program_image
from kubelab.cluster import KubeCluster
from kubelab.node import KubeNode
from kubelab.programs import program
from lab.images import MIB
from lab.node import MIRROR_PORT
from lab.process import wait_until
from lab.registry import HOST

CONTAINERD = "debian"
OURS = f"http://127.0.0.1:{MIRROR_PORT}"


def registry_file(node: KubeNode) -> str:
    return node.hosts_files().get(f"{HOST}/hosts.toml", b"").decode()


def has_spegel(node: KubeNode) -> bool:
    return "dial_timeout = '200ms'" in registry_file(node)


def wait_ours(nodes: list[KubeNode]) -> None:
    wait_until(
        lambda: all(OURS in registry_file(node) for node in nodes),
        what="our mirror to be in the hosts files again",
    )


def test_pulls_work_throughout_the_migration_from_spegel_and_no_files_are_left(
    cluster: KubeCluster,
) -> None:
    # An operator's own file, which Spegel moves into its backup.
    for node in cluster.nodes:
        original = f'server = "https://{HOST}"\n\n[host."https://{HOST}"]\n'
        node.machine.write(node.runtime.hosts / HOST / "hosts.toml", original)
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    spegels = {node.name: Spegel(node) for node in cluster.nodes}
    for spegel in spegels.values():
        spegel.start()
    images = [program_image(program("pause"), layers={40 + one: MIB}) for one in range(3)]
    references = [cluster.push(image, f"team/step-{step}", "v1") for step, image in enumerate(images)]
    first, *others = cluster.nodes

    def pull_everywhere(reference: str) -> None:
        # The first node pulls from the registry, and the others pull from the first node.
        cluster.registry.start()
        first.pull(reference)
        for node in others:
            release.wait_holder(node, reference, first.name)
        cluster.registry.stop()
        for node in others:
            node.pull(reference)
        cluster.registry.start()

    # 1: both are installed, and this mirror is listed first.
    release.install()
    for node in cluster.nodes:
        text = registry_file(node)
        assert has_spegel(node)
        assert text.index(OURS) < text.index("dial_timeout = '200ms'")
        assert "uninstall Spegel" in " ".join(release.command(node, "hosts", "show").split())
    pull_everywhere(references[0])

    # 2: Spegel restarts on one node and is uninstalled on the others. Both remove the mirror's entry,
    # although the mirror may restore it before the test can see that.
    assert not any(OURS in spegel.found() for spegel in spegels.values())
    spegels[first.name].start()
    for node in others:
        spegels[node.name].uninstall()
    wait_ours(cluster.nodes)
    assert [node.name for node in cluster.nodes if has_spegel(node)] == [first.name]
    pull_everywhere(references[1])

    # 3: on the remaining node, Spegel is removed without its hook.
    first.machine.run("sh", "-ec", code_block("docs/installation.md", "mv _backup"))
    wait_ours([first])
    for node in cluster.nodes:
        assert not has_spegel(node)
        assert not node.machine.path(node.runtime.hosts / BACKUP).exists()
        assert "Spegel" not in release.command(node, "hosts", "show")
    pull_everywhere(references[2])

    release.uninstall()
    assert release.changed_nodes() == []
    for node in cluster.nodes:
        shutil.rmtree(node.machine.path(node.runtime.hosts / HOST))
