"""A node with a tiny disk, for the disk keeper. It uses no file, socket or thread.

containerd is the simulation's model, behind the real client. Only layers and copies take space.
"""

import json
import os
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import trio

from fakes.memory_store import MemoryReader
from simulation.containerd_api import Channel
from simulation.content import Containerd, Record
from spegel_gossip.config import default_of
from spegel_gossip.interfaces.content import (
    Availability,
    ContentNotFoundError,
    ImageChanged,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.api import containers_pb2, cri_pb2
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.disk import gauge
from spegel_gossip.stores.containerd.disk.keeper import REVIEW_INTERVAL, DiskKeeper
from spegel_gossip.stores.containerd.disk.labels import LayerLabels
from spegel_gossip.stores.containerd.disk.pulls import PullSpace
from spegel_gossip.stores.containerd.disk.rule import Rank, StoredCopy
from spegel_gossip.stores.containerd.disk.space import SpaceLimits
from spegel_gossip.stores.containerd.service import ContainerdService
from spegel_gossip.stores.containerd.store import ContainerdStore

LAYER_BYTES = 10
PULL_BYTES = 40
"""What the mirror expects a pull to write for one layer: the blob, and three times as much unpacked."""

DISK_BYTES = 1000

# Amounts of free space, in bytes.
PLENTY = 900
NEAR_FLOOR = 200
"""Nothing must be deleted yet, but the keeper already tracks the images in use."""

FLOOR = 160
"""The default of `--min-free-space`, 16 % of the disk."""

FLOOR_WITH_UNUSED_IMAGE = 155
FLOOR_WITH_IMPORT = 165

ONE_LAYER_SHORT = FLOOR - LAYER_BYTES
"""The keeper must delete exactly one layer or copy."""

INODES = 100
INODE_FLOOR = 16

CONTENT_DIRECTORY, OTHER_FILE_SYSTEM = Path("/"), Path("/proc")
_OCI = "application/vnd.oci.image"


def layer(name):
    return Digest.of(_content_of(name).encode())


def _content_of(layer_name):
    assert len(layer_name) <= LAYER_BYTES
    return layer_name.ljust(LAYER_BYTES)


class Image:
    """An image with the named layers, from the lowest up."""

    index = None

    def __init__(self, *layer_names, name=None, layer_type="tar+gzip"):
        self.layer_names = layer_names
        self.name = f"registry.test/{name or layer_names[-1] + ':v1'}"
        self.reference = Reference.parse(self.name)
        self.content = {}
        self.config = self._add("config.v1+json", json.dumps({"author": self.name}))
        self.layers = [self._add(f"layer.v1.{layer_type}", _content_of(one)) for one in layer_names]
        document = {"schemaVersion": 2, "config": self.config, "layers": self.layers}
        self.root = self.manifest = self._add("manifest.v1+json", json.dumps(document))
        self.digest, self.id = Digest.parse(self.root["digest"]), Digest.parse(self.config["digest"])

    def _add(self, kind, text):
        digest = Digest.of(text.encode())
        self.content[digest] = text.encode()
        return {"mediaType": f"{_OCI}.{kind}", "digest": str(digest), "size": len(text)}


class _Runtime(Channel):
    """Adds containers and pins to the model. Each is a list of images."""

    def __init__(self, containerd):
        super().__init__(SimpleNamespace(containerd=containerd), "")
        self.running, self.mounted, self.pinned, self.sandboxes = [], [], [], []
        self.label_writes = self.collections = 0

    def containers_list(self, request, _call):
        listed = self.sandboxes if request.filters else self.running + self.sandboxes
        return containers_pb2.ListContainersResponse(containers=[{"image": one.name} for one in listed])

    def runtimeservice_listcontainers(self, _request, _call):
        running = [{"id": one.name, "image_id": str(one.id)} for one in self.running]
        return cri_pb2.ListContainersResponse(containers=running + [{"id": one.name} for one in self.mounted])

    def runtimeservice_containerstatus(self, request, _call):
        images = [str(one.id) for one in self.mounted if one.name == request.container_id]
        return cri_pb2.ContainerStatusResponse(status={"mounts": [{"image": {"image": i}} for i in images]})

    def imageservice_listimages(self, _request, _call):
        return cri_pb2.ListImagesResponse(images=[{"id": str(one.id), "pinned": True} for one in self.pinned])

    def content_update(self, request, call):
        self.label_writes += 1
        return super().content_update(request, call)

    def leases_delete(self, request, call):
        self.collections += 1
        return super().leases_delete(request, call)


class _Store(ContainerdStore):
    """Is its own link, and copies the model's content into its inventory instead of watching for it."""

    def __init__(self, runtime):
        config = ContainerdConfig(open_channel=lambda _address: runtime)
        super().__init__(config)
        self.link, self.service, self._containerd = self, ContainerdService(config), runtime.containerd
        self.inventory, self.content, self.directory = self._inventory, {}, CONTENT_DIRECTORY
        self.calls, self.delays = Counter(), Counter()
        """For each method of `ContainerdService`: how often it was called, and the seconds that it takes."""
        self.spares = set()
        """The names of the images that are listed as spare copies."""
        self.set_listed(True)

    def set_listed(self, is_listed):
        self.inventory.set_availability(Availability(is_connected=is_listed, is_readable=True))

    def content_directory(self):
        return self.directory

    async def call(self, function):
        self.calls[function] += 1
        await trio.sleep(self.delays[function])
        result = function(self.service)
        self.follow()
        if function is ContainerdService.images:
            return [replace(one, spare_of=one.name) if one.name in self.spares else one for one in result]
        return result

    def follow(self):
        for digest, data in self.content.items():
            if str(digest) in self._containerd.blobs:
                self.inventory.add_blob(digest, len(data))
            else:
                self.inventory.remove_blob(digest)

    async def open(self, digest):
        if digest not in self.blobs():
            raise ContentNotFoundError(digest)
        return MemoryReader(self.content[digest], has_descriptor=False)


class DiskNode:
    """Also the keeper's `CopyHolder`, once `add_copy` has been called."""

    def __init__(self, nursery, monkeypatch):
        self._nursery, self._mirror = nursery, trio.CancelScope()
        self.containerd = Containerd("2.1.4", None, trio.current_time, discards_layers=True)
        self.runtime = _Runtime(self.containerd)
        self.store = _Store(self.runtime)
        self.copies, self.snapshots = [], None
        self.holders, self.lookups, self.lookup_delay = {}, 0, 0
        self.free = self.free_elsewhere = PLENTY
        self.free_inodes = INODES
        self.measurements = 0
        monkeypatch.setattr(os, "statvfs", self._statvfs)
        monkeypatch.setattr(gauge, "file_system_type", lambda _device: "ext4")

    async def start(self, *, keeps_layers=True, excluded=(), may_discard=True, **limits):
        """Start the mirror, or restart it with other settings."""
        self.stop()
        self.labels = LayerLabels(
            store=self.store,
            filters=ContentFilter.make(excluded),
            is_enabled=keeps_layers,
            may_discard=lambda: may_discard,
        )
        limits = SpaceLimits(**{"floor": default_of("min_free_space")} | limits)
        self.keeper = DiskKeeper(self.labels, limits, node="here", find_holders=self._find_holders)
        self.space = PullSpace(self.keeper)
        self._mirror = await self._nursery.start(self._run)
        await self.settle()

    def stop(self):
        self._mirror.cancel()

    async def settle(self):
        """Wait for all work that needs no time."""
        await trio.sleep(0.001)

    async def review(self):
        await trio.sleep(REVIEW_INTERVAL + 0.01)

    @property
    def layers(self):
        """The names of the layers whose blobs are on disk."""
        stored = (self.store.content[digest] for digest in self.store.blobs())
        return {data.decode().strip() for data in stored if len(data) == LAYER_BYTES}

    @property
    def free(self):
        return self._capacity - self._stored_bytes()

    @free.setter
    def free(self, size):
        self._capacity = size + self._stored_bytes()

    async def fill_to(self, *, free):
        """Let another program write, and wait for the keeper's next measurement."""
        self.free = free
        await self.review()

    async def begin_pull(self, image):
        """Store the manifest, as containerd does before it requests any blob."""
        await self.settle()  # so that no two pulls have the same time
        self.store.content |= image.content
        self.containerd.leases[image.name] = set()
        self.commit(image, image.digest)
        self.containerd.label_manifest(image)
        self.containerd.label_source(str(image.digest), image.name)

    def commit(self, image, digest):
        self.containerd.blobs.setdefault(str(digest), Record(trio.current_time()))
        self.containerd.leases[image.name].add(str(digest))
        self.store.inventory.set_partial(digest, None)
        self.store.follow()

    async def download(self, name, *, offset=0):
        self.store.inventory.set_partial(layer(name), PartialStatus(offset, LAYER_BYTES))
        await self.settle()

    def end_pull(self, image):
        for digest in image.content:
            self.commit(image, digest)
        self.containerd.name_image(image.name, image)
        self.store.inventory.set_image(ImageChanged(image.reference, image.digest, trio.current_time()))
        self.drop_lease(image)

    def drop_lease(self, image):
        self.containerd.delete_lease(image.name)
        self.store.follow()

    async def pull(self, *images):
        for image in images:
            await self.begin_pull(image)
            for digest in (image.id, *map(layer, image.layer_names)):
                if digest not in self.store.blobs():
                    await self.space.protect(digest)
            self.end_pull(image)
        await self.review()

    async def run(self, *images):
        self.runtime.running += images
        await self.pull(*images)

    async def add_unseen(self, image, *, has_layers=False):
        """Store an image without a request to the mirror."""
        self.containerd.discards_layers = not has_layers
        await self.begin_pull(image)
        self.end_pull(image)
        self.containerd.discards_layers = True

    async def add_import(self, image):
        await self.add_unseen(image, has_layers=True)
        self._leave_only_tag(image)
        self.containerd.put_image(str(image.id), image.root)
        annotations = {"io.containerd.image.name": image.name}
        self.containerd.put_image(image.name, image.root | {"annotations": annotations})

    async def add_spare(self, image):
        await self.add_unseen(image, has_layers=True)
        self._leave_only_tag(image)
        self.store.spares.add(image.name)

    def remove(self, image):
        self.containerd.remove(image.name)
        self.store.inventory.remove_image(image.reference)
        self.store.follow()

    def add_copy(self, name, rank=Rank.USED_SPARE, **sizes):
        self.copies.append(StoredCopy(key=name, rank=rank, blobs={layer(name): LAYER_BYTES}, **sizes))
        self.keeper.manage(self)
        self.keeper.note_change()

    @property
    def copy_keys(self):
        return {one.key for one in self.copies}

    def stored_copies(self):
        return list(self.copies)

    def snapshot_directory(self):
        return self.snapshots

    async def give_up(self, copy):
        self.copies.remove(copy)

    def _leave_only_tag(self, image):
        for name, record in list(self.containerd.images.items()):
            if record.target == image.root and name != image.name:
                del self.containerd.images[name]

    async def _run(self, task_status):
        async def emit(event):
            await self.keeper.on_content(event)
            await self.space.on_content(event)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.keeper.run)
            nursery.start_soon(self.space.run)
            nursery.start_soon(self.store.inventory.run_emitter, emit)
            task_status.started(nursery.cancel_scope)

    async def _find_holders(self, digest):
        self.lookups += 1
        await trio.sleep(self.lookup_delay)
        return self.holders.get(digest, ())

    def _stored_bytes(self):
        return LAYER_BYTES * (len(self.layers) + len(self.copies))

    def _statvfs(self, path):
        self.measurements += 1
        free = self.free if path == CONTENT_DIRECTORY else self.free_elsewhere
        return os.statvfs_result(
            (1, 1, DISK_BYTES, free, free, INODES, self.free_inodes, self.free_inodes, 0, 0)
        )
