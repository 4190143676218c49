"""Advertises the images that this node stores, and counts each image's copies across the cluster.

Copies are counted separately for each platform of an image. A warm image does not count as a copy.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.interfaces.routing import Facts, KeyOf
from spegel_gossip.interfaces.spares import Image, LocalImage
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.replication.spares.placement import Copies


@dataclass(slots=True, kw_only=True)
class Census:
    facts: Facts
    key_of: KeyOf
    wall_clock: Callable[[], float]

    advertisers: Callable[[PackedKey], Awaitable[frozenset[str]]]
    """Returns the names of the live nodes, including the local one, that advertise a blob or image key."""

    _published: set[FactKey] = field(default_factory=set, init=False)

    def publish(self, images: Iterable[LocalImage]) -> None:
        keys = set()
        for local in images:
            if local.is_used:
                keys.add(FactKey(FactKind.USED, local.image.key))
            if local.is_complete:
                keys.add(FactKey(FactKind.SPARE if local.is_spare else FactKind.COMPLETE, local.image.key))
        for key in keys - self._published:
            self.facts.publish(key, Fact(0))
        for key in self._published - keys:
            self.facts.withdraw(key)
        self._published = keys

    async def count(self, image: Image, is_passive: Callable[[str], bool]) -> Copies:
        """Look up which nodes have a copy of an image.

        `is_passive` returns whether the named node runs without `--min-copies`. Such a node advertises only
        blobs, not whole images, so it counts as having a copy if it advertises every blob of the image.
        """
        own, spare, users = [
            await self.advertisers(FactKey(kind, image.key).packed())
            for kind in (FactKind.COMPLETE, FactKind.SPARE, FactKind.USED)
        ]
        related = await self._holders(image, image.manifest)
        passive = frozenset(filter(is_passive, related))
        for blob in image.blobs:
            if passive:
                passive &= await self._holders(image, blob)
        own |= passive
        return Copies(own=own, spare=spare - own, users=users | own, related=related, passive=passive)

    async def is_available(self, image: Image) -> bool:
        """Return whether each blob of the image is on some node, so that a copy can be assembled."""
        for blob in image.parts:
            if not await self._holders(image, blob):
                return False
        return True

    async def unused_for(self, image: Image, copies: Copies) -> float:
        """Return for how many seconds an image has been unused in the cluster, or 0 if it is in use.

        An image is in use while any node has a pulled or imported copy, as opposed to an automatic replica.
        Each node with a replica publishes the time at which the image became unused, so that this time
        survives the restart or replacement of a node.
        """
        key, now_ms = FactKey(FactKind.SPARE, image.key), int(self.wall_clock() * 1000)
        since_ms = 0
        if not copies.users:
            since_ms = (await self.facts.lookup(key) or Fact(0)).version or now_ms
        if key in self._published:
            self.facts.publish(key, Fact(since_ms))
        return (now_ms - since_ms) / 1000 if since_ms else 0.0

    async def _holders(self, image: Image, blob: Descriptor) -> frozenset[str]:
        return await self.advertisers(pack_key(self.key_of(image.repository, blob.digest)))
