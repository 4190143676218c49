"""The mirror's floor against its kubelets' thresholds."""

import re
from dataclasses import dataclass, field

import click
import pytest

from fakes.kube_objects import kubelet, node
from kubectl_spegel_gossip import eviction
from kubectl_spegel_gossip.image_collection import collection_warnings
from kubectl_spegel_gossip.kubectl import ForbiddenError

GIB = 1 << 30
USUAL = {"memory.available": "100Mi", "nodefs.available": "10%", "imagefs.available": "15%"}
STRICT = kubelet({"imagefs.available": "20%"})


@dataclass
class Kubelets:
    responses: dict
    error: Exception = field(default_factory=lambda: click.ClickException("no route to host"))
    requests: int = 0

    def environment(self):
        return {}

    def raw(self, path):
        self.requests += 1
        name, _, rest = path.removeprefix("/api/v1/nodes/").partition("/proxy/")
        if name not in self.responses:
            raise self.error
        return self.responses[name][rest]


def spec(*args, **variables):
    env = [{"name": f"SPEGEL_GOSSIP_{name}", "value": value} for name, value in variables.items()]
    return {"containers": [{"name": "mirror", "args": ["run", *args], "env": env}]}


def read_kubelets(responses, pod_spec, **labels):
    nodes = {name: node(name, labels=labels) for name in responses}
    return eviction.read_kubelets(Kubelets(responses), dict.fromkeys(nodes, pod_spec), nodes)


@pytest.mark.parametrize(
    ("responses", "floor", "needed"),
    [
        (kubelet(USUAL), "", None),
        (kubelet(USUAL), "15%", 16),
        (kubelet(USUAL), "0", 16),
        (kubelet({}), "0", None),
        (kubelet({"memory.available": "50%", "pid.available": "50%"}), "", None),
        (kubelet({"nodefs.available": "100%", "imagefs.available": "0%"}), "0", None),
        (STRICT, "", 21),
        (STRICT, "21 %", None),
        (STRICT, "20GiB", 21),
        (STRICT, "21gb", None),
        (kubelet({"containerfs.available": "15.5%"}), "", 17),
        (kubelet(USUAL, soft={"nodefs.available": "25%"}), "", 26),
        (kubelet({"nodefs.available": "20Gi"}), "", 21),
        (kubelet({"nodefs.available": "20Gi"}, size=500 * GIB), "", None),
        (kubelet({"imagefs.available": "20Gi"}, image_size=50 * GIB), "", 41),
        (kubelet({"nodefs.available": "20Gi"}, image_size=500 * GIB), "", 21),
        (kubelet({"nodefs.available": "500Gi"}), "", 100),
        (kubelet({"nodefs.inodesFree": "15.7%"}), "", None),
        (kubelet({"imagefs.inodesFree": "20%"}), "50GiB", 21),
        (kubelet({"imagefs.inodesFree": "20%"}), "25%", None),
        (kubelet({"nodefs.inodesFree": "300k"}), "", 31),
        (kubelet({"nodefs.inodesFree": "300k"}, inodes=0), "", None),
        (kubelet({"imagefs.available": "5%"}, reclaim={"imagefs.available": "10%"}), "", None),
        (kubelet({"imagefs.available": "5%"}, reclaim={"imagefs.available": "10%"}), "6%", 16),
        (kubelet(USUAL, reclaim={"imagefs.available": "2Gi"}), "", 18),
        (kubelet({}, reclaim={"imagefs.available": "50%"}), "", None),
    ],
)
def test_a_floor_must_be_above_every_threshold(responses, floor, needed):
    found = read_kubelets({"n1": responses}, spec(MIN_FREE_SPACE=floor))

    assert not found.unread
    assert (found.safe_floor if found.endangered else None) == needed


@pytest.mark.parametrize(
    ("text", "value"),
    [("5", 5), ("1.5Ki", 1536), ("2G", 2e9), ("1e9", 1e9), ("1E3", 1e3), ("1E", 1e18), ("500m", 0.5)],
)
def test_quantities_are_read_as_in_kubernetes(text, value):
    assert eviction.parse_quantity(text) == value


def test_the_strictest_pool_decides():
    pools = {"a": kubelet(USUAL), "b": kubelet({"nodefs.available": "30%"}), "c": STRICT}

    found = read_kubelets(pools, spec())

    assert (found.endangered, found.safe_floor) == (["b", "c"], 31)
    assert "of b evicts pods below 30% free (evictionHard nodefs.available: 30%)" in found.cause


@pytest.mark.parametrize(
    ("pod_spec", "is_endangered"),
    [
        (spec("--no-keep-layers", "--min-copies=1"), False),
        (spec(KEEP_LAYERS="false"), False),
        (spec("--keep-layers", KEEP_LAYERS="false"), True),
        (spec("--no-keep-layers", "--min-copies", "2"), True),
        (spec("--no-keep-layers", "--pod-image=docker.io/library/"), True),
        (spec("--no-keep-layers", "--warm-updates"), True),
        (spec("--no-keep-layers", "--warm=app"), True),
        (spec("--no-keep-layers", "--warm-on=pool=gpu:app", "--warm-on=pool=db:app"), True),
        (spec("--no-keep-layers", "--warm-on=pool=gpu,tier=prod:app"), False),
        (spec("--min-free-space=5%", "--min-free-space", "25%", MIN_FREE_SPACE="5%"), False),
    ],
)
def test_only_a_mirror_that_may_store_something_endangers_its_node(pod_spec, is_endangered):
    assert bool(read_kubelets({"n1": STRICT}, pod_spec, pool="gpu").endangered) == is_endangered


def test_nodes_that_cannot_be_read_are_assumed_to_have_the_default():
    kubelets = Kubelets({"eks": kubelet({"nodefs.available": "10%"}), "odd": {"configz": {}}, "file": STRICT})
    specs = dict.fromkeys(["eks", "odd", "silent", "down"], spec()) | {"file": spec("--config=/a.toml")}

    found = eviction.read_kubelets(kubelets, specs, {"down": node("down", is_ready=False)})

    assert sorted(map(sorted, found.unread.values())) == [["down"], ["file"], ["odd", "silent"]]
    assert (found.endangered, found.safe_floor) == ([], 16)


def test_a_refusal_is_not_repeated_for_every_node():
    kubelets = Kubelets({}, ForbiddenError("no"))

    found = eviction.read_kubelets(kubelets, {f"n{number}": spec() for number in range(100)}, {})

    assert [len(nodes) for nodes in found.unread.values()] == [100]
    assert kubelets.requests <= eviction.PARALLEL_READS


@pytest.mark.parametrize(
    ("high", "flags", "warnings"),
    [
        (85, ["--min-copies=2"], []),
        (84, ["--min-copies=2"], ["spares", "imported"]),
        (85, ["--warm-updates", "--min-free-space=11%"], ["spares"]),
        (85, ["--min-free-space=11%"], []),
        (100, ["--min-copies=2", "--min-free-space=0"], []),
        (55, [], ["imported"]),
        (55, ["--no-keep-layers"], []),
        (70, ["--warm=app", "--min-free-space=20GiB"], ["spares", "imported"]),
        (70, ["--warm=app", "--min-free-space=40GiB"], []),
    ],
)
def test_a_floor_below_the_image_collection_is_a_warning_that_its_remedy_ends(high, flags, warnings):
    kubelets = {"n1": kubelet(USUAL, imageGCHighThresholdPercent=high, imageMaximumGCAge="0s")}

    found = collection_warnings(read_kubelets(kubelets, spec(*flags)), with_imports={"n1"})

    for word, warning in zip(warnings, found, strict=True):
        assert word in warning.title
        (floor,) = re.findall(r"\d+%", warning.remedy)
        after = read_kubelets(kubelets, spec(*flags, f"--min-free-space={floor}"))
        assert list(collection_warnings(after, with_imports={"n1"})) == []


@pytest.mark.parametrize(
    ("flag", "count"), [("--keep-layers", 0), ("--warm-on=pool=gpu:app", 1), ("--warm-on=pool=db:app", 0)]
)
def test_collection_by_age_matters_only_where_the_mirror_stores_copies(flag, count):
    found = read_kubelets({"n1": kubelet(USUAL, imageMaximumGCAge="168h0m0s")}, spec(flag), pool="gpu")

    assert len(list(collection_warnings(found, with_imports={"n1"}))) == count


def test_spares_endanger_a_node_whose_containerd_keeps_its_layers():
    assert read_kubelets({"n1": STRICT}, spec("--min-copies=2")).without_idle({"n1"}).endangered == ["n1"]
