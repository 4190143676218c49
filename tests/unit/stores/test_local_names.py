"""Which names of an image no pull could bring back, if the kubelet removed it."""

import pytest

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd.disk.image_use import local_names
from spegel_gossip.stores.containerd.service import SOURCE_LABEL
from spegel_gossip.stores.inventory import ImageRecord

ROOT = Descriptor(Digest.of(b"root"), 4, "application/vnd.oci.image.manifest.v1+json")


@pytest.mark.parametrize(
    ("sources", "pulled", "tagged"),
    [
        ({"cache.example": "library/x"}, ["cache.example/library/x"], ["unreachable.example/library/x"]),
        ({"cache.example": "library/x"}, ["cache.example/library/x"], ["docker.io/library/x", "x"]),
        ({"a.example": "x", "b.example": "y"}, ["a.example/x", "b.example/y"], ["a.example/y"]),
        ({"a.example": "x,y"}, ["a.example:5000/x", "a.example/y"], ["a.example:6000/x", "a.example/x"]),
        ({"a.example": "x"}, ["a.example:5000/x", "a.example:6000/x"], []),
        ({"registry-1.docker.io": "library/x"}, ["registry-1.docker.io/library/x"], []),
        ({"A.Example": "x", "fd00::1": "x"}, ["A.Example/x", "[fd00::1]:5000/x"], []),
    ],
)
def test_a_name_counts_as_pulled_only_with_its_own_registry_and_repository(sources, pulled, tagged):
    labels = {SOURCE_LABEL + host: repositories for host, repositories in sources.items()}
    names = [f"{one}:v1" for one in (*pulled, *tagged)] + [f"{one}@{ROOT.digest}" for one in pulled]

    found = local_names([ImageRecord(name, ROOT, 0) for name in names], labels)

    assert found == {f"{one}:v1" for one in tagged}


def test_a_pull_with_ctr_counts_although_it_adds_no_name_with_a_digest():
    assert not local_names([ImageRecord("a.example/x:v1", ROOT, 0)], {f"{SOURCE_LABEL}a.example": "x"})
