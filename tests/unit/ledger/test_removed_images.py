"""The ledger's memory follows what the node holds."""

import pytest
import trio

from fakes.runtime import APP, Runtime, digest_of
from lab import images
from spegel_gossip.interfaces.content import BlobRemoved, ImageRemoved
from spegel_gossip.ledger.pulls import PULL_TTL
from spegel_gossip.oci.reference import Reference


@pytest.mark.parametrize(
    ("is_removed", "age", "is_kept"), [(True, PULL_TTL, False), (True, 1, True), (False, PULL_TTL, True)]
)
async def test_a_pull_is_kept_while_it_is_recent_or_its_image_is_stored(
    autojump_clock, is_removed, age, is_kept
):
    runtime, image = Runtime(), images.image(1)
    await runtime.pull("v1", image)
    if is_removed:
        await runtime.feed.on_content(ImageRemoved(Reference.parse(f"{APP}:v1")))
    await trio.sleep(age)

    await runtime.pull("v2", images.image(2))

    assert (runtime.ledger.finished(digest_of(image.root)) is not None) == is_kept


async def test_the_senders_of_a_deleted_copy_are_forgotten():
    runtime, image = Runtime(), images.image(1)
    await runtime.warm("v1", image, peer="a")
    kept, deleted = digest_of(image.blobs[0]), digest_of(image.blobs[1])

    await runtime.feed.on_content(BlobRemoved(deleted))

    assert [runtime.ledger.background.take_unwritten(one, 1) for one in (kept, deleted)] == [{"a": 1}, {}]
