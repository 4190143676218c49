"""Checks whether containerd's default configurations use the mirror, and that `doctor`'s remedies work."""

import itertools
import re
import subprocess
from collections.abc import Iterator

import pytest

from lab import images
from lab.cluster import Lab
from lab.containerd import BOTH
from lab.node import PROGRAM, Node
from lab.process import Process, wait_until
from lab.registry import REGISTRY_PORT
from spegel_gossip.stores.containerd.api import cri_pb2
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService

CONTAINERD_VERSIONS = BOTH
IMAGE_SEEDS = itertools.count(901)
DIFFERS_BY_VERSION = True
NODES = 1

OLD, NEW = 'plugins."io.containerd.grpc.v1.cri"', 'plugins."io.containerd.cri.v1.images"'

LINE = re.compile(r'(\w+ = (?:"[^"]*"|\w+)) under (\[[^]]+\]) in ([^\s,;]+)')
"""Matches the setting in a remedy: `set KEY = VALUE under [TABLE] in FILE`."""


@pytest.fixture
def node(lab: Lab) -> Iterator[Node]:
    """A node whose containerd has no registry configuration, and reaches the registry over plain HTTP."""
    (node,) = lab.nodes
    config = node.directory / "local-registry.yml"
    text = (lab.directory / "registry.yml").read_text()
    config.write_text(text.replace(f"{lab.registry.namespace.address}:", "127.0.0.1:"))
    log = node.directory / "local-registry.log"
    registry = Process(node.namespace.argv("docker-registry", "serve", str(config)), log=log)
    usual = node.containerd.config_version
    node.containerd.has_cri, node.containerd.config_path = True, None
    (node.directory / "own").mkdir(exist_ok=True)
    yield node
    registry.kill()
    node.end()
    node.containerd.stop()
    node.containerd.has_cri, node.containerd.more_config = False, ""
    node.containerd.config_version = usual


def start(node: Node, hosts_dir: str, *flags: str) -> None:
    restart_containerd(node)
    node.start("--write-hosts", f"--hosts-dir={hosts_dir}", *flags)
    node.wait_ready()


def restart_containerd(node: Node) -> None:
    node.containerd.stop()
    node.containerd.start()


def new_pull_asks_the_mirror(lab: Lab, node: Node) -> bool:
    """Push a new image, and pull it through CRI as the kubelet would. The pull must succeed either way."""
    number = next(IMAGE_SEEDS)
    lab.registry.push(images.image(number, [20_000]), f"team/{number}", "v1")
    before = asked(node)
    service = ContainerdService(ContainerdConfig(address=node.containerd.socket))
    image = cri_pb2.ImageSpec(image=f"127.0.0.1:{REGISTRY_PORT}/team/{number}:v1")
    service.cri_images.PullImage(cri_pb2.PullImageRequest(image=image))
    service.close()
    return asked(node) > before


def asked(node: Node) -> float:
    return node.metrics().get("spegel_gossip_registry_requests_total", 0)


def finding(node: Node, level: str, check: str = "hosts-read") -> dict[str, str]:
    """Wait until a check reports this level, and return the finding."""

    def found() -> list[dict[str, str]]:
        findings = node.admin("/findings")["findings"]
        return [one for one in findings if (one["check"], one["level"]) == (check, level)]

    wait_until(lambda: bool(found()), what=f"{check} to be {level}", logs=[node.log])
    return found()[0]


def follow(node: Node, remedy: str) -> None:
    """Change exactly the lines that a remedy names, and restart containerd."""
    lines = LINE.findall(remedy)
    assert lines, remedy
    for line, table, file in lines:
        assert file == str(node.containerd.config)
        node.containerd.more_config += f"{table}\n  {line}\n"
    restart_containerd(node)


def told_by(node: Node, *command: str) -> str:
    """Run a command while the mirror is not running, and return all its output."""
    flags = [f"--hosts-dir={node.directory / 'own'}", f"--containerd-address={node.containerd.socket}"]
    done = subprocess.run([str(PROGRAM), *command, *flags], capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def test_a_default_containerd_bypasses_the_mirror_until_doctors_remedy_is_applied(
    lab: Lab, node: Node
) -> None:
    own = str(node.directory / "own")
    start(node, own)
    assert not new_pull_asks_the_mirror(lab, node)
    told = finding(node, "fail")
    assert f"does not read {own}" in told["summary"]
    assert f'+  config_path = "{own}"' in told["diff"]
    assert "systemctl restart containerd" in told["remedy"]

    follow(node, told["remedy"])

    finding(node, "ok")
    assert new_pull_asks_the_mirror(lab, node)


def test_a_list_of_directories_is_read_once_doctors_remedy_is_applied(lab: Lab, node: Node) -> None:
    both = f"{node.directory / 'own'}:{node.directory / 'other'}"
    node.containerd.config_path = both
    start(node, both)
    if not lab.build.has_transfer_service:
        assert new_pull_asks_the_mirror(lab, node)
        finding(node, "ok")
        return
    assert not new_pull_asks_the_mirror(lab, node)
    told = finding(node, "fail")
    node.containerd.config_path = None

    follow(node, told["remedy"])

    finding(node, "ok")
    assert new_pull_asks_the_mirror(lab, node)


def test_hosts_write_warns_before_a_config_path_would_take_the_node_out_of_its_cluster(
    lab: Lab, node: Node
) -> None:
    plugin, setting = (OLD, 'configs."r.lab".tls') if lab.build.version.startswith("1.") else (NEW, "mirrors")
    table, line = {
        OLD: (setting, "insecure_skip_verify = true"),
        NEW: ('mirrors."r.lab"', 'endpoint = ["http://127.0.0.1:1"]'),
    }[plugin]
    node.containerd.more_config = f"[{plugin}.registry.{table}]\n  {line}\n"
    restart_containerd(node)

    for command in (["hosts", "write"], ["doctor", f"--state-dir={node.directory}/state"]):
        told = told_by(node, *command)
        assert f"first move registry.{setting} from" in told
        assert "makes the node NotReady" in told

    # If the operator ignores the warning, the cause is still reported.
    node.containerd.more_config += f'[{plugin}.registry]\n  config_path = "{node.directory / "own"}"\n'
    restart_containerd(node)
    assert "runs without its CRI plugin" in told_by(node, "hosts", "write")


def test_doctor_names_the_legacy_table_that_overrides_the_new_one(lab: Lab, node: Node) -> None:
    own = node.directory / "own"
    node.containerd.config_version = 2
    node.containerd.more_config = f'[{OLD}.registry.headers]\n  x-lab = ["1"]\n'
    if not lab.build.version.startswith("1."):
        node.containerd.more_config += f'[{NEW}.registry]\n  config_path = "{own}"\n'
    start(node, str(own))
    assert not new_pull_asks_the_mirror(lab, node)
    told = finding(node, "fail")
    assert f"[{OLD}.registry]" in told["remedy"]

    follow(node, told["remedy"])

    finding(node, "ok")
    assert new_pull_asks_the_mirror(lab, node)


def test_an_unreachable_mirror_is_reported_once_pulls_bypass_it(lab: Lab, node: Node) -> None:
    node.containerd.config_path = str(node.directory / "own")
    restart_containerd(node)
    node.start("--write-hosts", f"--hosts-dir={node.containerd.config_path}", "--mirror-address=127.0.0.1:1")
    node.wait_ready()

    def is_named() -> bool:
        # The first pulls do not count, because they may have begun before the node started.
        assert not new_pull_asks_the_mirror(lab, node)
        return any("without any request" in one["summary"] for one in node.admin("/findings")["findings"])

    wait_until(is_named, what="the images to be noticed", logs=[node.log])


def test_discarded_layers_are_reported_with_the_setting_that_keeps_them(lab: Lab, node: Node) -> None:
    table = f"{OLD}.containerd" if lab.build.version.startswith("1.") else NEW
    node.containerd.config_path = str(node.directory / "own")
    node.containerd.more_config = f"[{table}]\n  discard_unpacked_layers = true\n"
    start(node, node.containerd.config_path, "--no-keep-layers")
    told = finding(node, "fail", "layers-kept")
    node.containerd.more_config = ""

    follow(node, told["remedy"])

    finding(node, "ok", "layers-kept")
