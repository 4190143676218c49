import pytest
import trio

from spegel_gossip.interfaces.spares import Image, LocalImage
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.offer import Reply
from spegel_gossip.replication.spares.placement import Copies
from spegel_gossip.replication.spares.replicator import Replicator
from spegel_gossip.replication.spares.room import Room

DELAY, TTL = 30, 86_400
MANIFEST, LAYER = Descriptor(Digest.of(b"m"), 1, "a/m"), Descriptor(Digest.of(b"l"), 9, "a/l")
IMAGE = Image(name=Reference.parse("r.example/app:v1"), manifests=(MANIFEST,), parts=(LAYER,), updated_at=1.5)


class Cluster:
    """The store and the census of node `a`. Nodes `a` and `b` hold an expired spare, and `c` has room."""

    def __init__(self):
        self.images = {IMAGE.key: LocalImage(image=IMAGE, is_complete=True, is_spare=True, is_used=False)}
        self.holders = {"a", "b"}
        self.offers = []
        self.probes = 0
        self.registry_is_up = False

    def rank(self, image, priority, dispensability):
        pass

    async def refresh(self):
        pass

    async def remove(self, image):
        self.images = {}

    def publish(self, images):
        pass

    async def count(self, image, is_passive):
        return Copies(spare=frozenset(self.holders))

    async def unused_for(self, image, copies):
        return TTL

    async def send_offer(self, name, image):
        self.offers.append(name)
        return Reply.ACCEPTED

    async def is_registry_up(self, name):
        self.probes += 1
        return self.registry_is_up

    async def adopt_name(self, image):
        pass


@pytest.fixture
async def cluster(nursery):
    cluster = Cluster()
    replicator = Replicator(
        node="a",
        store=cluster,
        census=cluster,
        receiver=None,
        room=Room(cluster),
        copies_wanted=lambda _name: 2,
        delay=DELAY,
        ttl=TTL,
        zones=lambda: dict.fromkeys("abc", ""),
        send_offer=cluster.send_offer,
        is_passive=lambda _name: False,
        is_registry_up=cluster.is_registry_up,
        adopt_name=cluster.adopt_name,
    )
    nursery.start_soon(replicator.run)
    await trio.sleep(4 * DELAY)
    assert cluster.probes == 1
    return cluster


async def test_an_expired_spare_that_a_peer_drops_after_an_outage_is_not_copied_again(
    cluster, autojump_clock
):
    cluster.registry_is_up = True
    cluster.holders.remove("b")
    await trio.sleep(4 * DELAY)

    assert (cluster.offers, cluster.images) == ([], {})


async def test_an_expired_spare_that_is_lost_during_an_outage_is_copied_again(cluster, autojump_clock):
    cluster.holders.remove("b")
    await trio.sleep(4 * DELAY)

    assert cluster.offers
    assert cluster.images
    assert cluster.probes <= 1 + 4
