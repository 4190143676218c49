"""A `ca.crt` beside a hosts.toml without hosts, which only containerd 1.6 loads."""

import pytest

from lab import images
from lab.containerd import BOTH, OLDEST
from lab.kubelet import pull
from lab.platforms import CERTS, default_chart
from lab.process import wait_until
from lab.registry import HOST
from lab.stock_registry import SYSTEM_CAS

CONTAINERD_VERSIONS = BOTH
NODES = 1
IS_STOCK = True

SERVER = f'server = "https://{HOST}"\n'
FILE = f"{CERTS}/{HOST}/hosts.toml"
UNMOUNTED = "/etc/pki/site.pem"
NAMES = (f"{HOST}/team/app", f"{HOST}:443/team/app")


def boot_with_link(lab, boot, hosts_file, target, files):
    lab.registry.push(images.image(16_200, [20_000]), "team/app")
    (node,) = boot(default_chart(files={FILE: hosts_file, **files}), count=1)
    node.path(f"{CERTS}/{HOST}/ca.crt").symlink_to(target)
    return node


def errors_of(node):
    """The second name's pull reads the alias."""
    return [pull(node, name).error for name in NAMES]


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("hosts_file", "target"),
    [(SERVER, "deleted.pem"), (SERVER, f"{CERTS}/deleted/ca.pem"), ("skip_verify = true\n", UNMOUNTED)],
)
def test_a_link_to_nowhere_fails_no_pull_that_succeeds_with_no_mirror(lab, boot, hosts_file, target):
    node = boot_with_link(lab, boot, hosts_file, target, {})
    before = errors_of(node)

    lab.start_nodes(nodes=[node])

    assert [
        error for error, earlier in zip(errors_of(node), before, strict=True) if error and not earlier
    ] == []


@pytest.mark.differs_by_version
def test_an_empty_ca_fails_no_pull_and_takes_a_killed_mirrors_entry_out(lab, boot, containerd_version):
    lab.registry.push(images.image(16_201, [20_000]), "team/app")
    (node,) = boot(default_chart(files={FILE: SERVER}), count=1)
    node.write(f"{CERTS}/{HOST}/ca.crt", "")
    before = errors_of(node)
    assert [not error for error in before] == [containerd_version != OLDEST, True]
    node.path(f"{CERTS}/{HOST}/ca.crt").unlink()
    lab.start_nodes(nodes=[node])
    node.kill()
    assert node.path(FILE).read_text() != SERVER
    node.write(f"{CERTS}/{HOST}/ca.crt", "")

    lab.start_nodes(nodes=[node])

    assert node.path(FILE).read_text() == SERVER
    assert errors_of(node) == before
    assert "add the line [host]" in str(node.problems())


@pytest.mark.matrix
@pytest.mark.differs_by_version
def test_a_link_that_leaves_the_pods_mounts_is_left_to_containerd_until_the_file_names_it(
    lab, boot, containerd_version
):
    files = {str(SYSTEM_CAS): "", UNMOUNTED: lab.registry.authority.read_text()}
    node = boot_with_link(lab, boot, SERVER, UNMOUNTED, files)

    lab.start_nodes(nodes=[node])
    assert (pull(node, NAMES[0]).error == "") == (containerd_version == OLDEST)
    assert node.path(FILE).read_text() == SERVER

    node.write(FILE, f'{SERVER}ca = "ca.crt"\n')
    wait_until(lambda: "127.0.0.1" in node.path(FILE).read_text(), what="the mirror's entry")
    assert pull(node, NAMES[0]).error == ""
