"""containerd loads /etc/containerd/conf.d without being told, and the chart's pod may not see all of it."""

import pytest

from lab import images
from lab.kubelet import enable_cri, pull
from lab.platforms import CERTS, PLATFORMS, platform_like
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER
from lab.shipped import herd_copies

IS_STOCK = True
SINCE = "2.4.4"
NODES = 2

pytestmark = pytest.mark.differs_by_version

DROP_IN = "/etc/containerd/conf.d/site.toml"
REGISTRY = 'version = 3\n[plugins."io.containerd.cri.v1.images".registry]\n'
MIRRORS = f'{REGISTRY}mirrors."cache.lab".endpoint = ["https://cache.lab"]\n'
LOGIN = f'{REGISTRY}configs."{HOST}".auth = {{username = "{USER}", password = "{PASSWORD}"}}\n'


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


def remedy_for_config_path(node):
    def found():
        return [one for one in node.admin("/findings")["findings"] if "config_path =" in one["remedy"]]

    wait_until(lambda: bool(found()), what="a remedy", logs=[node.log])
    (finding,) = found()
    assert "makes the node NotReady" in finding["remedy"]
    assert not finding["diff"]
    return finding["remedy"]


def test_doctor_warns_before_config_path_would_meet_the_mirrors_of_a_drop_in(lab, boot):
    (node,) = boot(platform_like("kubeadm", files={DROP_IN: MIRRORS}), count=1)
    lab.start_nodes(nodes=[node])

    assert remedy_for_config_path(node).startswith(f"first move registry.mirrors from {DROP_IN} to")

    node.write(DROP_IN, f'{REGISTRY}config_path = "{CERTS}"\n')
    enable_cri([node])
    wait_until(lambda: "does not read" not in str(node.problems()), what="the end of the bypass")
    assert herd_copies(lab, [node]) == 1
    assert node.metrics()["spegel_gossip_registry_requests_total"] > 0


@pytest.mark.matrix
@pytest.mark.parametrize("hidden_by", ["symlink", "permissions"])
def test_doctor_also_warns_of_mirrors_that_the_pod_cannot_read(lab, boot, hidden_by):
    differences = {
        "symlink": {"files": {"/var/site.toml": MIRRORS}},
        "permissions": {"files": {DROP_IN: MIRRORS}, "hidden": ("/etc/containerd/conf.d",)},
    }[hidden_by]
    (node,) = boot(platform_like("kubeadm", **differences), count=1)
    if hidden_by == "symlink":
        node.path(DROP_IN).parent.mkdir()
        node.path(DROP_IN).symlink_to("/var/site.toml")
        enable_cri([node])
    lab.start_nodes(nodes=[node])

    remedy = remedy_for_config_path(node)

    assert remedy.startswith("first look for registry.mirrors")
    reason = {"symlink": "/var/site.toml: not mounted", "permissions": "conf.d: Permission denied"}
    assert reason[hidden_by] in remedy


@pytest.mark.parametrize("name", ["kubeadm", *map(matrix, ("unit", "k3s", "microk8s", "talos", "k0s"))])
def test_containerds_own_login_earns_cover(lab, boot, name):
    platform = platform_like(name, files=PLATFORMS[name].files | {DROP_IN: LOGIN})
    if platform.imported:  # Its imports replace the default.
        own = LOGIN.replace(REGISTRY, "registry.")
        platform = platform_like(
            name, config_path="", settings=f'{own}registry.config_path = "{platform.config_path}"'
        )
    lab.registry.start(is_private=True)
    holder, other = nodes = boot(platform, count=2)
    for node in nodes:
        node.more_flags = (*node.more_flags, "--resolve-policy=.=login")
    lab.start_nodes(nodes=nodes)
    lab.registry.push(images.image(1, [20_000]), "team/private")
    image = f"{HOST}/team/private:latest"
    pulled = pull(holder, image)
    assert pulled.error == ""
    other.wait_holders(image, holder.name)
    other.wait_covered(image)

    lab.registry.stop()

    assert pull(other, image, (USER, "wrong")).image_id is None
    assert pull(other, image).image_id == pulled.image_id


@pytest.mark.matrix
def test_a_setting_that_selects_the_local_pull_in_only_some_releases_needs_no_table(lab, boot):
    nodes = boot(platform_like("kubeadm", settings="image_pull_with_sync_fs = true"), count=2)
    lab.start_nodes(nodes=nodes)

    assert herd_copies(lab, nodes) == 1
    is_local = "failed to resolve reference" in nodes[0].containerd.log.read_text()
    assert nodes[0].path(f"{CERTS}:").exists() != is_local
