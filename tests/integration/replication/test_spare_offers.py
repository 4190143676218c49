from dataclasses import replace

import msgpack
import pytest
import trio

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.interfaces.spares import Image, LocalImage
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply, decode_offer_untrusted, encode_offer
from spegel_gossip.replication.spares.receiver import SpareReceiver
from spegel_gossip.replication.spares.room import Priority, Room
from spegel_gossip.stores.containerd.spare_label import decode_spare, encode_spare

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
    """Has room for `capacity` images. A reserved byte takes the room of one image."""

    def __init__(self, capacity):
        self.capacity = capacity
        self.has_snapshot_space = True
        self.images = {}

    def headroom(self, *added, without=(), reserved=0):
        return self.capacity - len(self.images) - len(added) + len(without) - reserved

    def has_room_unpacked(self, *added, without=(), reserved=0):
        return self.has_snapshot_space

    def put(self, image):
        self.images[image.key] = LocalImage(image=image, is_complete=True, is_spare=True, is_used=False)

    async def add(self, image, confirm):
        if image == IMAGE:
            raise NoHolderError(LAYER.digest)
        if "endless" in image.key:
            await trio.sleep_forever()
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


def fill(receiver, store, **ranks):
    store.capacity = len(ranks)
    for repository, (priority, dispensability) in ranks.items():
        store.put(named(repository))
        receiver.room.rank(named(repository), priority, dispensability=dispensability)


async def test_queued_offers_count_against_the_budget(receiver):
    replies = [await receiver.consider(image) for image in (IMAGE, IMAGE, named("other"))]

    assert replies == [Reply.ACCEPTED] * 2 + [Reply.DECLINED]


async def test_only_an_image_in_use_displaces_spares_and_only_unused_ones(
    receiver, store, nursery, autojump_clock
):
    fill(
        receiver,
        store,
        recent=(Priority.UNUSED, 60),
        old=(Priority.UNUSED, 600),
        running=(Priority.USED, 900),
    )
    nursery.start_soon(receiver.run)

    async def offer(repository):
        await receiver.consider(named(repository))
        await trio.sleep(1)
        return store.repositories()

    assert await offer("unused") == {"recent", "old", "running"}
    assert await offer("first") == {"recent", "first", "running"}
    assert await offer("second") == {"second", "first", "running"}
    assert await offer("third") == {"second", "first", "running"}


async def test_a_pull_takes_the_space_of_the_current_copy_and_then_of_spares(
    receiver, store, nursery, autojump_clock
):
    fill(receiver, store, rare=(Priority.USED, 1), common=(Priority.USED, 5), old=(Priority.UNUSED, 0))
    store.capacity += 1
    nursery.start_soon(receiver.run)
    await receiver.consider(named("endless"))
    await trio.sleep(1)

    await receiver.room.give_way(3)
    await trio.sleep(1)

    assert store.repositories() == {"rare"}
    assert [await receiver.consider(named(one)) for one in ("endless", "common")] == [Reply.DECLINED] * 2


async def test_a_full_image_file_system_costs_only_warm_images(receiver, store):
    fill(receiver, store, unused=(Priority.UNUSED, 0), running=(Priority.USED, 0))
    store.capacity, store.has_snapshot_space = 9, False
    store.put(replace(named("warm"), is_warm=True))

    await receiver.room.enforce_limits()

    assert store.repositories() == {"unused", "running"}
    assert await receiver.consider(named("packed")) is Reply.ACCEPTED
    assert not receiver.room.fits([replace(named("other"), is_warm=True)], Priority.WARM)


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
