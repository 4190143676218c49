"""A containerd store that follows a fake containerd."""

from dataclasses import dataclass, field

import trio

from integration.stores.conformance import Observer, content_of
from integration.stores.fake_containerd import FakeContainerd
from lab import images
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.containerd.store import ContainerdStore

NAME = "registry.test/app:v1"
TAG = TagName.parse(NAME)


@dataclass
class Table:
    containerd: FakeContainerd
    store: ContainerdStore
    nursery: trio.Nursery
    observer: Observer = field(default_factory=Observer)

    async def follow(self) -> None:
        self.containerd.start()
        self.nursery.start_soon(self.store.run, self.observer.emit)
        await self.observer.until(lambda: self.store.availability().is_connected)

    def put(self, artifact: images.Artifact, name: str) -> None:
        for blob in (*artifact.blobs, *artifact.manifests):
            self.containerd.add_blob(content_of(blob))
        root = artifact.root
        self.containerd.add_image(name, root.digest, root.size, root.media_type)
