"""`why` explains a real containerd's error from a registry like Harbor. `pytest -rP` shows its words."""

import itertools
import json
import time
from contextlib import closing

import pytest

from fakes.kube_objects import workload
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.pod_login import login_for
from lab import images, kubelet
from lab.containerd import BOTH
from lab.front import Front
from lab.harbor import LOGIN, NO_DATABASE, NOT_CACHED, VULNERABLE, Harbor

pytestmark = pytest.mark.matrix

CONTAINERD_VERSIONS = BOTH
NODES = 2
SEEDS = itertools.count(13900)


@pytest.fixture(scope="module")
def front(shared_lab):
    kubelet.enable_cri(shared_lab.nodes)
    shared_lab.start_nodes()
    with closing(Front(shared_lab.registry)) as front, front.intercepting(Harbor()):
        yield front


def redirected(*values):
    """A guest cannot repeat a private image's download, so only a redirect shows the registry's error."""
    return pytest.param(*values, marks=pytest.mark.redirected)


def why(node, reference, error):
    report = json.loads(node.doctor(reference, "--json")[1])
    findings = [one for one in report["findings"] if one["check"] == "image"]
    mirror = MirrorAccount(
        explained=node.admin("/explain", image=reference), now=time.time(), findings=findings.copy
    )
    (pull,) = pulls_of(
        workload(reference, state={"waiting": {"reason": "ErrImagePull", "message": error}}), []
    )
    found = diagnose(pull, mirror, node=node.name, read_login=lambda: login_for(reference, {"robot": None}))
    print(*(one["summary"] for one in findings), found.reason, found.remedy, sep="\n")  # noqa: T201
    return found


@pytest.mark.parametrize(
    ("refusal", "refused", "project", "quoted", "advice"),
    [
        ("blocked", "name", "public", VULNERABLE, "vulnerability scan"),
        ("blocked", "name", "private", "412 Precondition Failed", "vulnerability scan"),
        ("blocked", "platform", "public", VULNERABLE, "vulnerability scan"),
        redirected("blocked", "platform", "private", VULNERABLE, "vulnerability scan"),
        ("forbidden", "name", "private", "403 Forbidden", "policy"),
        redirected("forbidden", "platform", "private", VULNERABLE, "vulnerability scan"),
        ("not cached", "name", "public", NOT_CACHED, "proxy cache"),
        redirected("not cached", "platform", "private", "not found", "proxy cache"),
        ("no database", "name", "private", NO_DATABASE, "database"),
        ("no project", "name", "private", "project hub not found", "the image name"),
    ],
)
def test_why_quotes_the_registry(shared_lab, front, refusal, refused, project, quoted, advice):
    holder, node = shared_lab.nodes
    seed = next(SEEDS)
    image = images.image(seed)
    front.rule = lambda _request: None
    reference = shared_lab.registry.push(images.index_of({"amd64": image}), f"hub/app{seed}", "v1")
    front.rule = harbor = Harbor(is_private=project == "private")
    assert kubelet.pull(holder, reference, LOGIN).error == ""
    node.wait_holders(reference, holder.name)
    harbor.refusal = refusal
    harbor.only = image.root.digest if refused == "platform" else ""

    error = kubelet.pull(node, reference, LOGIN).error

    assert error
    found = why(node, reference, error)
    assert quoted in found.reason
    assert advice in found.remedy
