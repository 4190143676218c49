"""A pod whose own image lists another team's private blob gets what it would get with no mirror.

`owner` has the private image. `puller` runs the mirror too, and `control` does not.
"""

import random
from itertools import count

import pytest

from e2e.logins.private_images import image_id
from lab import images
from lab.containerd import BOTH
from lab.kubelet import PullOutcome, pull
from lab.process import wait_until
from lab.registry import HOST
from lab.tokens import LOGIN
from lab.warming import ROOMY, wait_warm

CONTAINERD_VERSIONS = BOTH
pytestmark = pytest.mark.differs_by_version

REFUSED = PullOutcome(None)
PRIVATE, TENANT = "payments/app", "public/tenant"

_seeds = count(1)


class Teams:
    def __init__(self, lab):
        self.lab, self.registry = lab, lab.registry
        self.owner, self.puller, self.control = lab.nodes
        rng = random.Random(next(_seeds))
        self.base, self.secret = images.layer(rng), images.layer(rng, 2 * images.MIB)
        self.private = images.image_of([self.secret], "private", "amd64")
        self.private_name = self.registry.push(self.private, PRIVATE, "v1")

    def start(self, *arguments):
        self.lab.start_nodes(*arguments, nodes=[self.owner, self.puller])

    def pull_private(self):
        assert pull(self.owner, self.private_name, LOGIN).image_id == image_id(self.private)
        self.puller.wait_holders(f"{HOST}/{PRIVATE}@{self.secret[0].digest}", "a")

    def push_decoy(self, image, stolen, tag="v1"):
        """Push an image whose repository lacks the `stolen` blob, as a tenant's own registry can."""
        name = self.registry.push(image, TENANT, tag)
        self.registry.unlink(TENANT, stolen.digest)
        return name

    def assert_refused(self, name, stolen):
        assert pull(self.puller, name) == pull(self.control, name) == REFUSED
        assert not self.puller.containerd.blob_path(stolen.digest).exists()


@pytest.fixture
def teams(lab, tokens):
    return Teams(lab)


def test_an_image_gets_no_layer_config_or_manifest_of_another_repository(teams):
    teams.start()
    teams.pull_private()
    private, layer = teams.private, teams.secret[0]
    decoys = [
        (images.image_of([teams.secret], "decoy", "amd64"), layer),
        (images.image_of([(teams.base[0], teams.secret[1])], "private", "amd64"), private.blobs[0]),
        (images.index_of({"amd64": private}), private.root),
    ]
    for number, (decoy, stolen) in enumerate(decoys):
        teams.assert_refused(teams.push_decoy(decoy, stolen, f"v{number}"), stolen)

    explained = teams.puller.cli("explain", f"{HOST}/{TENANT}@{layer.digest}")
    assert "the copies on a belong to other repositories" in " ".join(explained.split())
    assert teams.puller.holders(f"{HOST}/{TENANT}@{layer.digest}") == []
    assert teams.puller.holders(layer.digest) == ["a"]
    teams.registry.forget()
    assert pull(teams.puller, teams.private_name, LOGIN).image_id == image_id(private)
    assert teams.registry.blob_bytes() == 0


@pytest.mark.parametrize("does_decoy_pull", [False, True], ids=["failed pull", "skipped layer"])
def test_an_image_that_was_on_the_node_first_gets_no_layer_that_arrives_later(teams, does_decoy_pull):
    layer = teams.secret[0]
    decoy = teams.push_decoy(images.image_of([teams.secret], "decoy", "amd64"), layer)
    teams.start()
    if does_decoy_pull:  # containerd skips a layer whose diff ID it has unpacked
        base = teams.registry.push(images.image_of([teams.base], "base", "amd64"), TENANT, "base")
        liar = teams.push_decoy(images.image_of([(layer, teams.base[1])], "liar", "amd64"), layer, "liar")
        assert [pull(teams.owner, name).error for name in (base, liar)] == ["", ""]
    else:
        assert pull(teams.owner, decoy) == REFUSED
    teams.pull_private()

    teams.assert_refused(decoy, layer)

    teams.owner.restart()
    teams.puller.wait_holders(f"{HOST}/{PRIVATE}@{layer.digest}", "a")
    teams.assert_refused(decoy, layer)


def test_a_warm_image_gets_no_layer_that_it_finds_on_the_disk(teams):
    layer = teams.secret[0]
    base = images.image_of([teams.base], "base", "amd64")
    liar = images.image_of([(layer, teams.base[1])], "liar", "amd64")
    teams.start(f"--warm={TENANT}", ROOMY)
    teams.pull_private()
    assert pull(teams.puller, teams.registry.push(base, TENANT, "base")).error == ""
    wait_warm(teams.owner, base)
    assert pull(teams.puller, teams.push_decoy(liar, layer, "liar")).error == ""
    wait_until(lambda: "a" in teams.puller.holders(f"{HOST}/{TENANT}@{liar.root.digest}"), what="a warm copy")

    teams.assert_refused(teams.push_decoy(images.image_of([teams.secret], "decoy", "amd64"), layer), layer)


def test_a_base_layer_leaves_the_registry_once_for_each_repository_unless_its_holder_pulls_first(teams):
    teams.start()
    teams.pull_private()
    first, second = (images.image_of([teams.secret, teams.base], label, "amd64") for label in "12")
    teams.registry.forget()

    def copies():
        return sum(one.is_blob and teams.secret[0].digest in one.path for one in teams.registry.requests())

    name = teams.registry.push(first, "payments/first", "v1")
    assert pull(teams.owner, name, LOGIN).error == ""
    teams.puller.wait_holders(name, "a")
    assert (pull(teams.puller, name, LOGIN).error, copies()) == ("", 0)

    teams.control.start(seeds=[teams.owner.address])
    teams.control.wait_ready()
    teams.control.wait_holders(name, "a", "b")
    name = teams.registry.push(second, "payments/second", "v1")
    assert (pull(teams.control, name, LOGIN).error, copies()) == ("", 1)
