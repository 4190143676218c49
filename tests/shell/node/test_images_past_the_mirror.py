"""What tells an image that was pulled past the mirror from one that was imported."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_store import MemoryStore
from lab import images
from spegel_gossip.node.assembly import is_part
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.media_type import OCI_MANIFEST
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.config_toml import Registries, unseen_place
from spegel_gossip.stores.containerd.hosts_check import SETTLING_TIME, Configuration, ConfigurationFollower
from spegel_gossip.stores.content import PartialChanged, PartialStatus, TagChanged

CERTS = Path("/etc/containerd/certs.d")
IMAGE = images.image(7)
MANIFEST, CONFIG, LAYER = (Digest.parse(one.digest) for one in (IMAGE.root, *IMAGE.blobs[:2]))


@pytest.mark.parametrize(
    ("begun", "complaints"), [((MANIFEST,), 0), ((MANIFEST, CONFIG), 1), ((MANIFEST, LAYER), 1)]
)
async def test_an_image_that_is_imported_did_not_come_past_the_mirror(
    nursery: trio.Nursery, autojump_clock: MockClock, begun: tuple[Digest, ...], complaints: int
) -> None:
    store = MemoryStore()
    for blob in (*IMAGE.manifests, *IMAGE.blobs):
        store.add_blob(b"".join(blob.chunks()))
    told = Configuration(
        version="v2.4.3", release=(2, 4), place=unseen_place((2, 4)), told=Registries(config_path=str(CERTS))
    )

    async def ask(_question):
        return told

    follower = ConfigurationFollower(
        SimpleNamespace(connected=trio.Event(), ask=ask), Path("/missing"), [CERTS],
        requests=lambda: 0, is_mirrored=lambda _name: True, is_part=partial(is_part, store),
    )  # fmt: skip
    nursery.start_soon(follower.run)
    await trio.sleep(SETTLING_TIME + 1)

    for digest in begun:
        await follower.on_content(PartialChanged(digest, PartialStatus(0, 10)))
    name = Reference.parse("registry.lab/team/app:v1").tag_name
    await follower.on_content(TagChanged(name, Descriptor(MANIFEST, 10, OCI_MANIFEST), 0.0))

    found = [one for one in follower.findings() if "without any request" in one.summary]
    assert len(found) == complaints
