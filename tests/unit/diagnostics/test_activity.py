from types import SimpleNamespace

import pytest

from fakes.memory_store import MemoryStore
from spegel_gossip.diagnostics.snapshots import Snapshots
from spegel_gossip.interfaces.content import TagChanged
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.oci.reference import Reference
from spegel_gossip.routing.directory.messages import KeyResult
from spegel_gossip.routing.lookup.views import Survey

NAME = Reference.parse("registry.lab/team/app:v1").tag_name
IMAGE = TagChanged(NAME, Descriptor(Digest.of(b"a manifest"), 10, OCI_MANIFEST), updated_at=0.0)


@pytest.mark.parametrize(("holders", "has_more"), [(3, False), (64, True)])
async def test_a_truncated_holder_list_makes_the_node_count_a_lower_bound(
    holders: int, has_more: bool
) -> None:
    names = {number: f"node-{number}" for number in range(holders)}
    answer = KeyResult(is_young=False, has_same_view=True, holders=tuple(names), size=10)

    async def survey(_key):
        return Survey(("o",), {"o": answer}, sorted(names.values()), names.get)

    # The image was collected a moment ago, so its size is not known.
    empty = MemoryStore()
    store = SimpleNamespace(tags=lambda: {NAME: IMAGE}, blobs=empty.blobs, open=empty.open)
    config = SimpleNamespace(node_name="node-0")
    parts = SimpleNamespace(store=store, lookup=SimpleNamespace(survey=survey), config=config)
    snapshots = Snapshots(parts, None, started_at=0.0)

    [image] = (await snapshots.images({}))["images"]

    assert (image["nodes"], image["has_more"]) == (holders, has_more)
