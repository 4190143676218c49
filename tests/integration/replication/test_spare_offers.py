from dataclasses import replace

import msgpack
import pytest
import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.interfaces.spares import Image, LocalImage, Priority
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply, decode_offer_untrusted, encode_offer
from spegel_gossip.replication.spares.receiver import SpareReceiver
from spegel_gossip.replication.spares.room import REMOVAL_BACKOFF, Room
from spegel_gossip.stores.containerd.copies.records import decode_spare, encode_spare

MANIFEST, LAYER = Descriptor(Digest.of(b"m"), 1, "a/m"), Descriptor(Digest.of(b"l"), 9, "a/l")
IMAGE = Image(name=Reference.parse("r.example/app:v1"), manifests=(MANIFEST,), parts=(LAYER,), updated_at=1.5)
FIELDS = ["r.example/app:v1", [[str(MANIFEST.digest), 1, "a/m"]], [[str(LAYER.digest), 9, "a/l"]], 1500]


def test_the_wire_format_is_fixed_and_extensible():
    assert encode_offer(IMAGE) == msgpack.packb(FIELDS)
    assert decode_offer_untrusted(msgpack.packb([*FIELDS, "later"])) == IMAGE


@pytest.mark.parametrize("position", range(len(FIELDS)))
@pytest.mark.parametrize("junk", [None, -1, "A B", [], [[]], [["sha256:0", 1, ""]]])
def test_a_malformed_offer_is_rejected(position, junk):
    with pytest.raises(DecodeError):
        decode_offer_untrusted(msgpack.packb([*FIELDS[:position], junk, *FIELDS[position + 1 :]]))


def test_the_stored_label_counts_only_on_a_record_of_ours():
    label = f'["r.example/app:v1", "{MANIFEST.digest}", 1, "a/m", 1.5]'

    assert encode_spare(IMAGE.name, MANIFEST, 1.5) == label
    assert decode_spare("spare.invalid/app:1", label).reference == IMAGE.name
    assert decode_spare("other.example/app:1", label) is None
    assert decode_spare("spare.invalid/app:1", "{") is None


@pytest.mark.parametrize("settings", [{"min_copies": 65}, {"min_copies": 2, "store": Store.LAYOUT}])
def test_impossible_settings_are_refused(settings):
    with pytest.raises(ConfigError, match="--min-copies"):
        NodeConfig(plaintext=True, **settings)


def named(repository):
    manifest = replace(MANIFEST, digest=Digest.of(repository.encode()))
    return replace(IMAGE, name=Reference.parse(f"r.example/{repository}:v1"), manifests=(manifest,))


class Store:
    """Has room for `capacity` images."""

    def __init__(self, capacity):
        self.capacity = capacity
        self.images, self.priorities = {}, {}

    def fits(self, images, priority):
        return len(self.images) + len(images) <= self.capacity

    def put(self, image):
        self.images[image.key] = LocalImage(image=image, is_complete=True, is_spare=True, is_used=False)

    async def add(self, image, priority, confirm):
        if image == IMAGE:
            raise NoHolderError(LAYER.digest)
        if "endless" in image.key:
            await trio.sleep_forever()
        self.priorities[image.name.repository] = priority
        self.put(image)
        return image

    async def remove(self, image):
        del self.images[image.key]

    def repositories(self):
        return {local.image.name.repository for local in self.images.values()}


@pytest.fixture
def store():
    """Has room for one image, and finds no holder for `IMAGE`."""
    return Store(1)


@pytest.fixture
def receiver(store):
    async def is_used(image):
        return "unused" not in image.key

    return SpareReceiver(room=Room(store), is_used=is_used, copies_wanted=lambda _name: 2, retry_interval=30)


async def test_queued_offers_count_against_the_budget(receiver):
    replies = [await receiver.consider(image) for image in (IMAGE, IMAGE, named("other"))]

    assert replies == [Reply.ACCEPTED] * 2 + [Reply.DECLINED]


async def test_a_spare_is_worth_more_if_a_node_uses_its_image(receiver, store, nursery, autojump_clock):
    store.capacity = 2
    nursery.start_soon(receiver.run)

    for repository in ("unused", "running"):
        await receiver.consider(named(repository))
    await trio.sleep(1)

    assert store.priorities == {"unused": Priority.UNUSED, "running": Priority.USED}


async def test_a_spare_that_gave_way_is_declined_for_a_while(receiver, autojump_clock):
    receiver.room.on_given_up(named("app"))

    assert await receiver.consider(named("app")) is Reply.DECLINED
    await trio.sleep(REMOVAL_BACKOFF)
    assert await receiver.consider(named("app")) is Reply.ACCEPTED


async def test_a_spare_does_not_wait_for_a_warm_image(receiver, store, nursery, autojump_clock):
    store.capacity = 2
    nursery.start_soon(receiver.run)
    nursery.start_soon(receiver.room.add, replace(named("endless"), is_warm=True), Priority.WARM)
    await trio.sleep(1)

    await receiver.consider(named("packed"))
    await trio.sleep(1)

    assert store.repositories() == {"packed"}


async def test_a_copy_backs_off_after_a_failure(receiver, nursery, autojump_clock):
    await receiver.consider(IMAGE)
    nursery.start_soon(receiver.run)
    await trio.sleep(1)

    assert await receiver.consider(IMAGE) is Reply.DECLINED
    await trio.sleep(30)
    assert await receiver.consider(IMAGE) is Reply.ACCEPTED
