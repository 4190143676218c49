"""What the registry's answers about a part open to a pod."""

from types import SimpleNamespace

import pytest

from spegel_gossip.admission.pods import PartAccess
from spegel_gossip.interfaces.declines import DeferredToRegistryError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pods.gate import Gate
from spegel_gossip.pods.sources import Part
from spegel_gossip.probes.results import NO_RESULT, ProbeOutcome, ProbeResult

PART = Part(Reference("registry.test", "team/app", "v1", None), Digest.of(b"part"))
ROOT, SIZE = Digest.of(b"root"), 5_000
HOST = RegistryEndpoint("https://registry.test/v2")
FOUND = ProbeResult(ProbeOutcome.FOUND, "found", endpoint=HOST)
MISSING = ProbeResult(ProbeOutcome.NOT_FOUND, "not found", endpoint=HOST)


class Node:
    def __init__(self, blob_answer):
        self.blobs, self.provenance, self.is_root_public = {}, [], False

        async def find_blob(_name):
            return blob_answer

        async def find_manifest(_name):
            return NO_RESULT

        async def is_public_image(_name):
            return self.is_root_public

        access = SimpleNamespace(is_public_image=is_public_image)
        self.gate = Gate(
            resolver=None,
            catalog=SimpleNamespace(store=SimpleNamespace(blobs=lambda: self.blobs)),
            upstreams=SimpleNamespace(
                probes=SimpleNamespace(access=access), is_declared_down=lambda _: False
            ),
            config=None,
            registry=SimpleNamespace(find_blob=find_blob, find_manifest=find_manifest),
            repositories=SimpleNamespace(received=lambda *key: self.provenance.append(key)),
        )


async def test_a_response_with_the_blobs_size_shows_that_the_blob_is_public():
    node = Node((FOUND, SIZE))
    node.blobs[PART.digest] = SIZE

    assert await node.gate.admit(PART, is_blob=True, root=ROOT, size=SIZE) is PartAccess.SHOWN
    assert node.provenance == [("registry.test/team/app", PART.digest)]


@pytest.mark.parametrize(
    ("stated", "stored", "listed"),
    [(300, SIZE, None), (300, SIZE, 300), (300, None, SIZE), (None, SIZE, SIZE)],
    ids=["any stored blob", "a manifest that lists the page's size", "a peer's blob", "no size"],
)
async def test_a_login_page_opens_no_blob(stated, stored, listed):
    node = Node((FOUND, stated))
    node.blobs |= {PART.digest: stored} if stored else {}

    with pytest.raises(DeferredToRegistryError):
        await node.gate.admit(PART, is_blob=True, root=ROOT, size=listed)
    assert node.provenance == []


async def test_a_login_page_does_not_open_a_blob_that_arrives_later():
    node = Node((FOUND, 300))
    await node.gate.admit(PART, is_blob=True, root=None)
    node.blobs[PART.digest] = SIZE

    with pytest.raises(DeferredToRegistryError):
        await node.gate.admit(PART, is_blob=True, root=None)


async def test_a_pod_cannot_end_a_manifests_cover_by_requesting_it_as_a_blob():
    node = Node((MISSING, None))
    node.is_root_public = True
    with pytest.raises(DeferredToRegistryError):
        await node.gate.admit(PART, is_blob=True, root=None)

    assert await node.gate.admit(PART, is_blob=False, root=ROOT) is PartAccess.UNKNOWN
