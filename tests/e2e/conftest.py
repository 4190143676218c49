"""Shares one lab per test file and containerd version, and resets it before each test."""

from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.absent import not_run
from lab.cluster import Lab, missing_for_lab
from lab.containerd import (
    ANY,
    BOTH,
    NEWEST,
    OLDEST,
    SUPPORTED,
    ContainerdMissingError,
    containerd_build,
    has_destination_policy,
)
from lab.kubelet import enable_cri
from lab.shipped import ShippedNode

NODES = 3

_WITH_OWN_ENTRIES = {"commands", "faults", "logins", "pulls", "swarm"}
"""The directories whose tests leave hosts.toml alone, so that the mirrors can maintain their entries."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "containerd_version" in metafunc.fixturenames:
        chosen = _versions(metafunc.module, metafunc.config.getoption("--containerd"))
        metafunc.parametrize("containerd_version", chosen, scope="module")


def _versions(module, wanted: str) -> Sequence[object]:
    """Return the containerd versions to run a test file on.

    A file lists its relevant versions in CONTAINERD_VERSIONS, and its minimum version in SINCE. The default
    is the newest version. Of `BOTH`, the oldest is a `matrix` case, unless the file sets DIFFERS_BY_VERSION.
    Versions given on the command line take precedence.
    """
    usual = getattr(module, "CONTAINERD_VERSIONS", (NEWEST,))
    if wanted == "usual":
        is_repeated = usual == BOTH and not getattr(module, "DIFFERS_BY_VERSION", False)
        return (pytest.param(OLDEST, marks=pytest.mark.matrix), NEWEST) if is_repeated else usual
    named = SUPPORTED if wanted == "all" else wanted.split(",")
    if usual == ANY:
        return [one for one in named if one == OLDEST]
    since = _numbers(getattr(module, "SINCE", OLDEST))
    return [one for one in named if _numbers(one) >= since]


def _numbers(version: str) -> tuple[int, ...]:
    return (0,) if version == "debian" else tuple(map(int, version.partition("-")[0].split(".")))


def pytest_itemcollected(item: pytest.Function) -> None:
    """Give the mark `differs_by_version` to each case that implies it, so that `-m` finds them all."""
    if item.get_closest_marker("redirected") or getattr(item.module, "DIFFERS_BY_VERSION", False):
        item.add_marker("differs_by_version")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # Remove the cases that do not apply to their containerd, because a skipped test fails in CI.
    wanted = config.getoption("--containerd")
    gone = [item for item in items if _is_ours(item) and not _applies(item, wanted)]
    if gone:
        config.hook.pytest_deselected(items=gone)
        items[:] = [item for item in items if item not in gone]


def _is_ours(item: pytest.Item) -> bool:
    return Path(__file__).parent in item.path.parents


def _applies(item: pytest.Item, wanted: str) -> bool:
    assert isinstance(item, pytest.Function)
    if "containerd_version" not in item.fixturenames:
        # Tests that do not depend on the containerd version run with the oldest one.
        return wanted in {"usual", "all"} or OLDEST in wanted.split(",")
    version = item.callspec.params["containerd_version"]
    if not isinstance(version, str):
        return False  # pytest's placeholder for a file that runs on none of the versions
    if item.get_closest_marker("redirected") and has_destination_policy(version):
        return False
    return not item.get_closest_marker("two_ways") or _has_two_ways(version)


def _has_two_ways(version: str) -> bool:
    try:
        return containerd_build(version).has_transfer_service
    except ContainerdMissingError:
        return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and isinstance(lab := item.funcargs.get("shared_lab"), Lab):
        report.sections.append(("lab", lab.describe()))
    return report


@pytest.fixture(scope="module")
def shared_lab(containerd_version: str, request: pytest.FixtureRequest) -> Iterator[Lab]:
    reason = missing_for_lab()
    if reason is not None:
        not_run(reason)
    try:
        lab = Lab(
            nodes=getattr(request.module, "NODES", NODES),
            containerd=containerd_version,
            is_stock=getattr(request.module, "IS_STOCK", False),
        )
    except ContainerdMissingError as error:
        not_run(str(error))
    with lab:
        if not any(getattr(request.module, name, False) for name in ("IS_STOCK", "HAS_DEFAULT_POLICY")):
            for node in lab.nodes:
                node.last_arguments = ("--resolve-policy=.=fallback",)
        # Under the default policy, only an entry with the key gets private images.
        if request.path.parent.name in _WITH_OWN_ENTRIES or getattr(
            request.module, "HAS_DEFAULT_POLICY", False
        ):
            lab.write_hosts(lab.nodes, lists_mirror=False)
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """The file's lab, with the registry and containerds running, no faults and no mirrors."""
    shared_lab.reset()
    yield shared_lab
    shared_lab.end_nodes()
    # No test may contact the Kubernetes API server.
    assert shared_lab.network.packets_to_api_server() == 0


@pytest.fixture
def boot(lab):
    """Start nodes of a platform, without their mirrors."""
    with ExitStack() as stack:

        def start(platform, *, count=3):
            nodes = [ShippedNode(lab, host, platform) for host in lab.nodes[:count]]
            for node in nodes:
                stack.callback(node.delete)
            enable_cri(nodes)
            return nodes

        yield start


@pytest.fixture(scope="module")
def _running(shared_lab: Lab) -> Iterator[Lab]:
    shared_lab.reset()
    shared_lab.start_nodes()
    yield shared_lab
    shared_lab.end_nodes()


@pytest.fixture
def running_lab(_running: Lab) -> Lab:
    """The file's lab with all nodes running, for cases that stop nothing but the registry."""
    _running.registry.start()
    _running.registry.forget()
    return _running
