from types import SimpleNamespace

import pytest
import trio

from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.diagnostics.snapshots import IMAGES_INTERVAL, Snapshots
from spegel_gossip.interfaces.content import ContentStoreUnavailableError, TagChanged
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.oci.reference import Reference
from spegel_gossip.routing.directory.messages import KeyResult
from spegel_gossip.routing.lookup.views import OwnerPoll

NAME = Reference.parse("registry.lab/team/app:v1").tag_name
IMAGE = TagChanged(NAME, Descriptor(Digest.of(b"a manifest"), 10, OCI_MANIFEST), updated_at=0.0)


@pytest.mark.parametrize(("holders", "has_more"), [(3, False), (64, True)])
async def test_a_truncated_holder_list_makes_the_node_count_a_lower_bound(
    holders: int, has_more: bool
) -> None:
    names = {number: f"node-{number}" for number in range(holders)}
    answer = KeyResult(is_young=False, has_same_view=True, holders=tuple(names), size=10)

    async def poll_owners(_key):
        return OwnerPoll(("o",), {"o": answer}, sorted(names.values()), len(names), names.get)

    # The image was collected a moment ago, so its size is not known.
    empty = MemoryStore()
    store = SimpleNamespace(
        tags=lambda: {NAME: IMAGE}, blobs=empty.blobs, open=empty.open, known_manifest=empty.known_manifest
    )
    config = SimpleNamespace(node_name="node-0")
    parts = SimpleNamespace(store=store, lookup=SimpleNamespace(poll_owners=poll_owners), config=config)
    snapshots = Snapshots(parts, None, started_at=0.0, full_digest=None, lacking_parts=None)

    [image] = (await snapshots.images({}))["images"]

    assert (image["nodes"], image["has_more"]) == (holders, has_more)


async def test_an_image_size_recovers_from_a_failed_read(autojump_clock) -> None:
    image, memory = images.image(1, [20_000]), MemoryStore()
    tag = TagChanged(
        NAME, Descriptor(memory.add_blob(b"".join(image.root.chunks())), image.root.size, OCI_MANIFEST), 0.0
    )

    async def fail(_digest):
        raise ContentStoreUnavailableError("containerd is restarting")

    async def poll_owners(_key):
        return OwnerPoll((), {}, [], None, {}.get)

    store = SimpleNamespace(
        tags=lambda: {NAME: tag}, blobs=memory.blobs, open=fail, known_manifest=memory.known_manifest
    )
    config = SimpleNamespace(node_name="node-0")
    parts = SimpleNamespace(store=store, lookup=SimpleNamespace(poll_owners=poll_owners), config=config)
    snapshots = Snapshots(parts, None, started_at=0.0, full_digest=None, lacking_parts=None)
    assert (await snapshots.images({}))["images"][0]["size"] == 0

    store.open = memory.open
    await trio.sleep(IMAGES_INTERVAL)

    assert (await snapshots.images({}))["images"][0]["size"] == sum(blob.size for blob in image.blobs)
