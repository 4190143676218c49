import pytest
import trio

from fakes.memory_peers import MemoryFetcher
from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.registry.manifests import Manifests
from spegel_gossip.registry.resolve.scope import ManifestScope
from spegel_gossip.registry.responses import ForeignManifestError


class UnreachableOwners:
    lookups = 0

    def own(self, key):
        return None

    async def lookup(self, key):
        self.lookups += 1
        await trio.sleep(1.25)


async def test_lookups_that_time_out_are_retried_only_until_the_deadline(autojump_clock):
    facts = UnreachableOwners()
    scope = ManifestScope(facts)

    assert not await scope.allows_with_retries(
        Reference.parse("registry.test/app:v1"), Digest.of(b"manifest")
    )
    assert facts.lookups == 4


@pytest.mark.parametrize("is_local", [True, False])
async def test_without_the_directory_a_blobs_content_decides(autojump_clock, nursery, is_local):
    facts, store, fetcher, image = UnreachableOwners(), MemoryStore(), MemoryFetcher(nursery), images.image(1)
    scope, manifests = (
        ManifestScope(facts),
        Manifests(store=store, fetcher=fetcher),
    )

    async def allows(blob):
        digest = (store if is_local else fetcher).add_blob(blob.head)
        try:
            await scope.guard_blob(Reference.parse("registry.test/other:v1"), digest, manifests)
        except ForeignManifestError:
            return False
        return True

    assert all([await allows(blob) for blob in image.blobs])
    assert (facts.lookups == 0) == is_local
    assert not await allows(image.root)
