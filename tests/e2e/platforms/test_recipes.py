"""The manual's recipes and limits for each platform, and what `doctor` says without them."""

import itertools
import tomllib
from dataclasses import replace

import pytest
import yaml

from kube.documents import code_block
from lab import images
from lab.kubelet import pull
from lab.node import PEER_PORT
from lab.platforms import CERTS, PLATFORMS, bottlerocket_files, default_chart, platform_like
from lab.process import run, wait_until
from lab.registry import HOST
from lab.shipped import herd_copies

IS_STOCK = True
SINCE = "2.2.6"

MANUAL = "docs/platforms.md"
SEEDS = itertools.count(100)


@pytest.fixture
def start(lab, boot):
    def started(platform, *, count=1):
        nodes = boot(platform, count=count)
        lab.start_nodes(nodes=nodes)
        return nodes

    return started


def new_image(lab):
    seed = next(SEEDS)
    return lab.registry.push(images.image(seed, [20_000]), "team/app", f"v{seed}")


def ctr(node, *arguments):
    address = f"--address={node.platform.socket}"
    run(*node.on_node(str(node.containerd.build.ctr), address, "--namespace=k8s.io", *arguments))


def test_an_image_that_talos_pulls_by_itself_is_no_fault(lab, start):
    (node,) = start(PLATFORMS["talos"])

    def has_made_a_test_pull():
        # Pulls in a mirror's first seconds do not count.
        ctr(node, "images", "pull", "--local", new_image(lab))
        assert node.problems() == []
        return "/spegel-gossip:test" in node.containerd.log.read_text()

    wait_until(has_made_a_test_pull, what="the bypass to be examined", logs=[node.log])
    assert node.problems() == []


@pytest.mark.matrix
def test_the_rules_for_the_ingress_firewall_of_talos_are_enough(lab, start):
    rules = [
        one["portSelector"]
        for one in yaml.safe_load_all(code_block(MANUAL, "NetworkRuleConfig", language="yaml"))
    ]
    for host in lab.nodes:
        host.namespace.allow_only([(rule["protocol"], port) for rule in rules for port in rule["ports"]])

    nodes = start(PLATFORMS["talos"], count=3)

    assert herd_copies(lab, nodes, seed=next(SEEDS)) == 1
    assert nodes[0].admin("/cluster/findings")["level"] == "ok"


@pytest.mark.matrix
def test_from_the_moment_that_a_firewall_blocks_both_protocols_doctor_blames_nothing_else(start):
    node, *_ = nodes = start(PLATFORMS["talos"], count=3)
    for one, protocol in itertools.product(nodes, ("tcp", "udp")):
        one.namespace.close_port(PEER_PORT, protocol)

    def is_alone():
        problems = [one for one in node.admin("/findings")["findings"] if one["remedy"]]
        for problem in problems:
            assert "UDP" in problem["remedy"], problem
            assert "TCP" in problem["remedy"], problem
            assert "but not" not in problem["summary"]
        return "no other member responds" in str(problems)

    wait_until(is_alone, what="the peers to count as dead", logs=[node.log], timeout=120)


@pytest.mark.matrix
def test_pulls_work_on_a_talos_whose_enforcing_selinux_stops_the_mirror(lab, boot):
    enforcing = platform_like("talos", hidden=("/run/containerd",), unwritable=("/etc/cri",))
    (node,) = boot(enforcing, count=1)

    node.start(seeds=[])

    assert node.process.wait() == 2
    assert pull(node, new_image(lab)).error == ""


def test_doctor_says_that_selinux_denies_the_files_of_bottlerocket(start):
    (node,) = start(platform_like("bottlerocket", has_spc_t=False))

    wait_until(node.problems, what="a warning", logs=[node.log])

    (problem,) = node.problems()
    assert "seLinuxOptions.type=spc_t" in problem
    assert "not found" not in problem


@pytest.mark.matrix
def test_a_registry_with_a_login_on_bottlerocket_needs_the_recipes_own_entry(lab, start):
    nodes = start(PLATFORMS["bottlerocket"], count=2)
    for node in nodes:
        node.write(f"{CERTS}/{HOST}/credentials.toml", "")

    def is_reported():
        assert pull(nodes[0], new_image(lab)).error == ""
        return f"give {HOST} a mirror entry of its own" in str(nodes[0].problems())

    wait_until(is_reported, what="the bypass", logs=[nodes[0].log])
    recipe = tomllib.loads(code_block(MANUAL, "container-registry.mirrors", language="toml"))
    for name, text in bottlerocket_files(recipe["settings"]["container-registry"]["mirrors"]).items():
        for node in nodes:
            node.write(name, text)

    assert herd_copies(lab, nodes, HOST, seed=next(SEEDS)) == 1
    assert nodes[0].problems() == []


@pytest.mark.matrix
def test_a_proxy_cache_with_a_private_ca_sends_one_copy(lab, boot, tmp_path):
    """The lab's registry stands in for the cache, and the registry behind it does not exist."""
    hosts = code_block("docs/tasks/proxy-cache.md", "override_path", language="toml")
    files = {f"{CERTS}/origin.test/hosts.toml": hosts.replace("harbor.example.com", HOST)}
    values = tmp_path / "values.yaml"
    values.write_text(code_block("docs/installation.md", "node-ca", language="yaml"))
    first, second = nodes = boot(replace(default_chart(files=files), shipped=str(values)), count=2)
    for node in nodes:
        node.image_has_lab_ca = False
    lab.start_nodes(nodes=nodes)
    image = images.image(next(SEEDS), [2 * images.MIB])
    lab.registry.push(image, "hub/team/app", "v1")
    name = "origin.test/team/app:v1"
    assert pull(first, name).error == ""
    second.wait_holders(name, first.name)
    lab.registry.forget()

    assert pull(second, name).error == ""

    assert lab.registry.blob_bytes(image) == 0
    assert second.problems() == []


def paste_k0s_recipe(node):
    run(*node.on_node("sh", "-c", f"{code_block(MANUAL, '/etc/k0s')}\ntrue"))


def test_after_the_recipe_for_k0s_the_pod_adds_no_drop_in_and_reads_the_configuration(lab, boot):
    (node,) = boot(PLATFORMS["k0s"], count=1)
    drop_ins = node.path("/etc/k0s/containerd.d")
    drop_ins.mkdir()
    paste_k0s_recipe(node)
    changed_at = drop_ins.stat().st_mtime_ns
    (settings,) = tomllib.loads((drop_ins / "registry.toml").read_text())["plugins"].values()
    assert settings == {"registry": {"config_path": node.platform.config_path}}

    paste_k0s_recipe(node)
    lab.start_nodes(nodes=[node])

    reads = f"reads {node.platform.config_path}"
    wait_until(lambda: reads in str(node.admin("/findings")), what="the configuration", logs=[node.log])
    assert node.problems() == []
    assert drop_ins.stat().st_mtime_ns == changed_at


@pytest.mark.parametrize(
    ("platform", "keeps_layers"), [("k3s", False), pytest.param("talos", True, marks=pytest.mark.matrix)]
)
def test_a_mirror_reports_what_the_checks_of_its_kubelet_need(lab, start, platform, keeps_layers):
    (node,) = start(PLATFORMS[platform])
    name = new_image(lab)
    assert pull(node, name).error == ""

    health = node.admin("/cluster/findings")
    assert health["without_kept_layers"] == ([] if keeps_layers else [node.name])
    assert health["with_unpinned_imports"] == []

    ctr(node, "images", "tag", name, "local.test/built:v1")
    wait_until(lambda: node.admin("/cluster/findings")["with_unpinned_imports"], what="the import")
