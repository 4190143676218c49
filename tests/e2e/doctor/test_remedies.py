"""Provokes findings in a pod as the chart ships it, follows each remedy, and expects the finding to end."""

import re
from dataclasses import replace

import pytest

from kube.documents import code_block
from lab import images
from lab.containerd import has_destination_policy
from lab.kubelet import pull
from lab.platforms import (
    CERTS,
    DEPLOY,
    DISCARDS,
    default_chart,
    platform_like,
)
from lab.process import wait_until
from lab.registry import HOST, PASSWORD, USER
from lab.shipped import herd_copies
from lab.stock_registry import SYSTEM_CAS

IS_STOCK = True
SINCE = "2.2.6"
NODES = 2

CHART = default_chart()
IMAGE = f"{HOST}/team/app:latest"
CA = 'ca = "/etc/containerd/ca.pem"\n'


def matrix(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


@pytest.fixture
def start(lab, boot):
    def started(platform=CHART, count=1, **attributes):
        lab.registry.push(images.image(1, [20_000]), "team/app")
        node, *peers = boot(platform, count=count)
        vars(node).update(attributes)
        lab.start_nodes(nodes=[node, *peers])
        return node

    return started


def upgrade(node, values, tmp_path):
    """Replace the pod by one with these chart values."""
    (file := tmp_path / "values.yaml").write_text(values)
    node.end()
    node.platform = replace(node.platform, shipped=str(file))
    node.start(seeds=set(node.seeds) - {node.address})
    node.wait_ready()


def wait_for(node, text):
    wait_until(lambda: text in str(node.problems()), what=f"doctor to say {text!r}", logs=[node.log])
    return str(node.problems())


def wait_healthy(node):
    wait_until(lambda: not node.problems(), what="a clean doctor", logs=[node.log])


def unwrapped(output):
    assert max(map(len, output.splitlines())) <= 120
    return re.sub(r"\n {8}", " ", output)


@pytest.mark.parametrize("folder", ["_default", matrix(HOST)])
@pytest.mark.differs_by_version
def test_a_file_that_a_script_skipped_because_the_mirror_had_created_it(lab, start, folder):
    files = {str(SYSTEM_CAS): "", "/etc/containerd/ca.pem": lab.registry.authority.read_text()}
    listed = [f"--mirror-registry={HOST}"] if folder == HOST else []
    node, file = start(default_chart(files=files), more_flags=listed), f"{CERTS}/{folder}/hosts.toml"
    shown = "see containerd's log" if has_destination_policy(lab.build.version) else "unknown authority"
    assert shown in pull(node, IMAGE).error
    assert "unknown authority" in node.containerd.log.read_text()

    assert "have it overwrite it" in wait_for(node, f"{file}, which the mirror created")
    assert f"{file}, which the mirror created" in unwrapped(node.doctor(IMAGE)[1])
    node.write(file, CA)

    wait_healthy(node)
    assert pull(node, IMAGE).error == ""


@pytest.mark.parametrize("is_private", [False, matrix(True)])
def test_a_ca_that_is_only_in_the_nodes_store(lab, start, tmp_path, is_private):
    lab.registry.start(is_private=is_private)
    node = start(count=2, image_has_lab_ca=False)
    assert pull(node, f"{HOST}/team/typo", (USER, PASSWORD)).error

    output = unwrapped(node.doctor(IMAGE)[1])
    assert "mount the node's CA bundle" in output
    assert "hosts.toml" not in output
    manual = "".join(page.read_text() for page in DEPLOY.parent.glob("docs/**/*.md"))
    upgrade(node, re.search(r"(?ms)^#+ A private CA$.*?```yaml\n(.*?)```", manual)[1], tmp_path)
    node.wait_members("a", "b")

    assert f"ok    {IMAGE}: a pull goes to the registry" in node.doctor(IMAGE)[1]


def test_a_registry_that_has_recovered_is_no_longer_down(lab, start):
    node = start()
    assert pull(node, IMAGE).error == ""
    node.wait_covered(IMAGE)
    lab.registry.stop()
    assert pull(node, IMAGE).error == ""
    assert re.search(r"probed \d+ s ago", wait_for(node, "is considered down"))

    node.cli("pause")
    assert node.problems() == []
    node.cli("resume")
    lab.registry.start()

    wait_healthy(node)
    assert node.admin("/cluster/findings")["level"] == "ok"


@pytest.mark.matrix
def test_a_default_containerd_needs_the_link(lab, start, tmp_path):
    node = start(default_chart(config_path=""))

    value = re.search(r"the chart value spegelGossip\.(\w+)=true", wait_for(node, "does not read"))[1]
    upgrade(node, f"spegelGossip: {{{value}: true}}", tmp_path)

    wait_healthy(node)
    assert herd_copies(lab, [node], seed=2) == 1
    assert "through the link" in node.doctor()[1]


@pytest.mark.matrix
@pytest.mark.parametrize("config_path", ["/etc/other/certs.d", f"{CERTS}:/etc/other/certs.d"])
def test_a_directory_that_the_pod_lacks(start, tmp_path, config_path):
    node = start(default_chart(config_path=config_path, settings="use_local_image_pull = true"))

    path = re.search(r"give --hosts-dir ([\w/.:]+)", wait_for(node, "give --hosts-dir"))[1]
    upgrade(node, f"spegelGossip: {{containerdRegistryConfigPath: '{path}'}}", tmp_path)

    assert pull(node, IMAGE).error == ""
    wait_healthy(node)


@pytest.mark.matrix
def test_a_list_that_containerd_misreads_with_a_version_2_file(lab, start):
    platform = platform_like("eks", settings=f"containerd.{DISCARDS}", version=2)
    node = start(platform)

    path = re.search(r'set config_path = "([\w/.]+)"', wait_for(node, "misreads"))[1]
    node.reconfigure(replace(platform, config_path=path))

    wait_healthy(node)
    assert herd_copies(lab, [node], seed=2) == 1


@pytest.mark.matrix
def test_files_that_the_mirror_cannot_edit(start):
    node = start()
    file, cache = node.path(f"{CERTS}/r.lab/hosts.toml"), '[host."https://cache.lab"]\n'
    file.parent.mkdir()

    for broken, remedy in [
        (cache.encode("utf-16"), "save it as UTF-8"),
        (cache.encode("utf-8-sig"), "without the mark"),
        (b'host = {"https://cache.lab" = {}}\n', "write each as [host."),
        (b'Server = "https://r.lab"\n', "write it in lower case"),
    ]:
        file.write_bytes(broken)
        wait_for(node, remedy)
        file.write_text(cache)
        wait_healthy(node)


@pytest.mark.matrix
def test_a_program_that_keeps_removing_the_mirror_can_list_it_instead(start):
    node = start()
    file = f"{CERTS}/r.lab/hosts.toml"
    node.write(file, "# mine\n")

    def undo_repair():
        if "127.0.0.1" in node.path(file).read_text():
            node.write(file, "# mine\n")
        return "have it add the mirror's entry" in str(node.problems())

    wait_until(undo_repair, what="the conflict", logs=[node.log])
    node.write(file, code_block("docs/reference/hosts-toml.md", "http://127.0.0.1", language="toml"))

    wait_until(lambda: not node.problems(), what="a clean doctor", timeout=150)


@pytest.mark.parametrize("name", ["web-7d9f8c6b5d-x2k4p", matrix("pod/web-0")])
def test_the_name_of_a_pod_is_not_sent_to_docker_hub(lab, start, name):
    node = start()
    lab.registry.forget()

    output = unwrapped(node.doctor(name)[1])

    assert "takes an image, not a pod" in output
    assert lab.registry.requests() == []
