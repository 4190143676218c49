"""A `ca.crt` that is a symlink, beside a hosts.toml without hosts. The pod cannot follow every link."""

import pytest

from lab import images
from lab.containerd import BOTH, OLDEST
from lab.kubelet import pull
from lab.platforms import CERTS, default_chart
from lab.process import wait_until
from lab.registry import HOST
from lab.stock_registry import SYSTEM_CAS

pytestmark = pytest.mark.matrix
CONTAINERD_VERSIONS = BOTH
NODES = 1
IS_STOCK = True

SERVER = f'server = "https://{HOST}"\n'
UNMOUNTED = "/etc/pki/site.pem"
NAMES = (f"{HOST}/team/app", f"{HOST}:443/team/app")


def boot_with_link(lab, boot, hosts_file, target, files):
    lab.registry.push(images.image(16_200, [20_000]), "team/app")
    (node,) = boot(default_chart(files={f"{CERTS}/{HOST}/hosts.toml": hosts_file, **files}), count=1)
    node.path(f"{CERTS}/{HOST}/ca.crt").symlink_to(target)
    return node


def errors_of(node):
    """The second name's pull reads the alias."""
    return [pull(node, name).error for name in NAMES]


@pytest.mark.parametrize(
    ("hosts_file", "target"),
    [(SERVER, "deleted.pem"), (SERVER, f"{CERTS}/deleted/ca.pem"), ("skip_verify = true\n", UNMOUNTED)],
)
def test_a_link_to_nowhere_fails_no_pull(lab, boot, hosts_file, target):
    node = boot_with_link(lab, boot, hosts_file, target, {})

    lab.start_nodes(nodes=[node])

    assert errors_of(node) == ["", ""]


def test_a_link_that_leaves_the_pods_mounts_is_listed_whether_or_not_its_target_exists(
    lab, boot, containerd_version
):
    files = {str(SYSTEM_CAS): "", UNMOUNTED: lab.registry.authority.read_text()}
    node = boot_with_link(lab, boot, SERVER, UNMOUNTED, files)
    assert (pull(node, NAMES[0]).error == "") == (containerd_version == OLDEST)

    lab.start_nodes(nodes=[node])
    assert errors_of(node) == ["", ""]

    # This limit and its remedy are in docs/reference/hosts-toml.md.
    node.path(UNMOUNTED).unlink()
    assert ["unable to read CA cert" in error for error in errors_of(node)] == [True, True]
    node.write(f"{CERTS}/{HOST}/hosts.toml", f"{SERVER}[host]\n")
    wait_until(lambda: all("unknown authority" in error for error in errors_of(node)), what="the remedy")
