"""Scripts that edit hosts.toml line by line, beside a running and a killed mirror."""

import itertools
import shutil
import stat

import pytest

from lab import images
from lab.containerd import BOTH
from lab.kubelet import pull
from lab.line_edits import EDITS, EDITS_THAT_NEED_A_REPAIR, edit
from lab.process import wait_until
from lab.registry import HOST

NODES = 1
IS_STOCK = True
CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version

REGISTRY = "localhost:1"
"""Nothing listens there, so a pull fails if containerd ignores the file."""

ORIGINAL = f'[host."https://{HOST}"]\n  capabilities = ["pull", "resolve"]\n'
DELETION, ADDITION = (next(one for one in EDITS if word in one) for word in ("/capabilities/d", "a ca = "))
ELSEWHERE = ("first.test", "moved.test", "last.test", "other.test", "http://", "/https:/d", "client = ")
"""These edits name hosts that the lab lacks, or a key that it lacks."""

_seeds = itertools.count(17_900)


@pytest.fixture
def file(lab):
    lab.registry.start()
    (node,) = lab.nodes
    for folder in node.hosts.iterdir():
        shutil.rmtree(folder)
    (node.hosts / REGISTRY).mkdir()
    shutil.copy(lab.registry.authority, node.hosts / REGISTRY / "site.pem")
    (file := node.hosts / REGISTRY / "hosts.toml").write_text(ORIGINAL)
    file.chmod(0o644)
    return file


def is_pulled(lab):
    lab.registry.push(images.image(seed := next(_seeds), [20_000]), f"team/app{seed}", "v1")
    return pull(lab.nodes[0], f"{REGISTRY}/team/app{seed}:v1").error == ""


def alone(command, tmp_path):
    """Return the file as the command leaves it with no mirror."""
    (twin := tmp_path / "hosts.toml").write_text(ORIGINAL)
    edit(command, twin)
    return twin.read_bytes()


def is_asked(node, act):
    before = node.metrics().get("spegel_gossip_registry_requests_total", 0)
    return act() and node.metrics().get("spegel_gossip_registry_requests_total", 0) > before


def test_a_running_mirror_keeps_the_edit_and_its_own_entry(lab, file, tmp_path):
    (node,), commands = lab.nodes, [DELETION, ADDITION, *['sed -i "s/^/  /" "$1"'] * 8]
    lab.start_nodes()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600

    for command in commands:
        edit(command, file)
        wait_until(lambda: "\n-----BEGIN" in file.read_text(), what="the repair", logs=[node.log])
        assert is_asked(node, lambda: is_pulled(lab)), command

    node.kill()
    node.cli("hosts", "remove", f"--hosts-dir={node.hosts}")
    assert file.read_bytes() == alone("; ".join(commands), tmp_path)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600, "an edited file stays private"


_LOCAL = [one for one in EDITS if not any(word in one for word in ELSEWHERE) and "s/^/#/" not in one]


@pytest.mark.parametrize(
    "commands", [[DELETION, ADDITION], pytest.param(_LOCAL, marks=pytest.mark.matrix)], ids=["two", "many"]
)
def test_beside_a_killed_mirror_an_edit_has_the_same_result_as_with_no_mirror(lab, file, tmp_path, commands):
    (node,) = lab.nodes
    lab.start_nodes()
    node.kill()
    written, results = file.read_text(), {}

    for command in commands:
        file.write_bytes(alone(command, tmp_path))
        results[command] = is_pulled(lab)
        file.write_text(written)
        edit(command, file)
        assert is_pulled(lab) == results[command], command

    assert results[DELETION]
    assert results[ADDITION]


@pytest.mark.matrix
def test_a_start_repairs_what_a_killed_mirrors_entry_cannot_survive(lab, file, tmp_path):
    (node,) = lab.nodes
    commands = [one for one in EDITS_THAT_NEED_A_REPAIR if not any(word in one for word in ELSEWHERE)]
    lab.start_nodes()
    node.kill()
    for command in commands:
        edit(command, file)

    lab.start_nodes()

    assert is_asked(node, lambda: is_pulled(lab))
    node.kill()
    node.cli("hosts", "remove", f"--hosts-dir={node.hosts}")
    assert file.read_text().split() == alone("; ".join(commands), tmp_path).decode().split()
