import math

import pytest
import trio

from fakes.memory_peers import MemoryFetcher
from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.endpoint.blobs import Blobs
from spegel_gossip.endpoint.manifests import Manifests
from spegel_gossip.interfaces.declines import ForeignManifestError
from spegel_gossip.net.streaming.pump import close_source
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.range import parse_range_header
from spegel_gossip.oci.reference import Reference
from spegel_gossip.resolving.scope import RETRY_TIMEOUT, ManifestScope

LOOKUP_SECONDS = 1.25


class UnreachableOwners:
    lookups = 0

    def own(self, key):
        return None

    async def lookup(self, key):
        self.lookups += 1
        await trio.sleep(LOOKUP_SECONDS)


async def test_lookups_that_time_out_are_retried_only_until_the_deadline(autojump_clock):
    facts = UnreachableOwners()
    scope = ManifestScope(facts)

    assert not await scope.allows_with_retries(
        Reference.parse("registry.test/app:v1"), Digest.of(b"manifest")
    )
    until_the_deadline = math.ceil(RETRY_TIMEOUT / LOOKUP_SECONDS)
    assert facts.lookups == until_the_deadline + 1  # and a last one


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


class SlowHolder(MemoryFetcher):
    async def open(self, digest, *, start=0, stop=None):
        stream = await super().open(digest, start=start, stop=stop)
        stream.head = stream.data[start : start + 2]
        return stream

    async def fetch_manifest(self, digest, *, may_lease=True):
        raise AssertionError("the whole blob was read")


async def test_a_peers_layer_is_told_from_a_manifest_by_its_first_bytes(nursery):
    fetcher = SlowHolder(nursery)
    layer = fetcher.add_blob(b"\x1f\x8b" + bytes(100_000))

    assert not await Manifests(store=MemoryStore(), fetcher=fetcher).is_manifest(layer)


@pytest.mark.parametrize("header", [None, "bytes=1-"])
@pytest.mark.parametrize("is_local", [True, False])
async def test_a_corrupt_copy_does_not_exempt_the_intact_manifest_from_its_check(nursery, is_local, header):
    store, fetcher, manifest, checked = MemoryStore(), SlowHolder(nursery), images.image(1).root.head, []
    blobs = Blobs(store=store, fetcher=fetcher)
    digest = fetcher.add_blob(bytes(len(manifest)), digest=Digest.of(manifest))

    async def guard():
        checked.append(digest)

    await close_source((await blobs.get(digest, None, guard_manifest=guard)).body.source)
    (store if is_local else fetcher).add_blob(manifest)
    await close_source(
        (await blobs.get(digest, parse_range_header(header), guard_manifest=guard)).body.source
    )

    assert checked == [digest]
