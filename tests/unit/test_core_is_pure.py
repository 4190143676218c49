import ast
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import spegel_gossip

ROOT = Path(spegel_gossip.__file__).parent
CORE = [
    "oci",
    "swim",
    "ring",
    "ledger",
    "admission",
    "routing/directory",
    "swarm",
    "membership/declarations/table.py",
    "replication/spares/placement.py",
    "stores/containerd/disk/rule.py",
    "stores/containerd/disk/space.py",
    "util/health.py",
    "util/findings.py",
]
CORE += [
    "interfaces/declines.py",
    "resolving/outages/evidence.py",
    "probes/results.py",
    "resolving/decision.py",
]
PORTS = ["interfaces"]
PURE_PACKAGES = {"spegel_gossip", "msgpack", "msgspec"}
IMPURE = {
    *("asyncio", "datetime", "logging", "os", "secrets", "select", "selectors"),
    *("signal", "socket", "ssl", "subprocess", "threading", "time", "uuid"),
}


def modules(part: str) -> list[Path]:
    path = ROOT / part
    found = [path] if path.suffix else sorted(path.rglob("*.py"))
    assert found, f"{part} has no modules"
    return found


def imports_of(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            yield node.module or ""


@pytest.mark.parametrize("part", CORE)
def test_the_core_imports_no_io_modules(part: str) -> None:
    for path in modules(part):
        tops = {name.split(".")[0] for name in imports_of(path)} - PURE_PACKAGES
        assert tops <= sys.stdlib_module_names, f"{path}: third-party import {tops}"
        assert not tops & IMPURE, f"{path}: {tops & IMPURE}"


@pytest.mark.parametrize("part", CORE)
def test_the_core_takes_randomness_as_an_argument(part: str) -> None:
    for path in modules(part):
        for node in ast.walk(ast.parse(path.read_text())):
            if not (isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)):
                continue
            if node.value.id == "random":
                assert node.attr == "Random", f"{path}:{node.lineno}: random.{node.attr}"


@pytest.mark.parametrize("part", PORTS)
def test_interfaces_do_no_io(part: str) -> None:
    for path in modules(part):
        tops = {name.split(".")[0] for name in imports_of(path)} - PURE_PACKAGES
        assert tops <= sys.stdlib_module_names, f"{path}: third-party import {tops}"
        assert not tops & IMPURE, f"{path}: {tops & IMPURE}"
