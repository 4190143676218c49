"""Generates the demo's image, made of real tar layers with random content."""

import hashlib
import io
import json
import random
import tarfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import trio

from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.media_type import OCI_CONFIG, OCI_MANIFEST
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.layout.index import descriptor_json
from spegel_gossip.stores.layout.writer import LayoutWriter

LAYER_PARTS = (8, 4, 5, 2, 1, 4)
"""The relative sizes of the layers, which imitate a base image, dependencies and an application."""

OCI_LAYER = "application/vnd.oci.image.layer.v1.tar"

_FILE_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class DemoImage:
    name: TagName
    manifest: Descriptor
    config: Descriptor
    layers: tuple[Descriptor, ...]

    @property
    def blobs(self) -> tuple[Descriptor, ...]:
        return (self.config, *self.layers)

    @property
    def descriptors(self) -> tuple[Descriptor, ...]:
        return (self.manifest, *self.blobs)

    @property
    def size(self) -> int:
        return sum(blob.size for blob in self.descriptors)


async def make_image(root: Path, name: TagName, size: int, rng: random.Random) -> DemoImage:
    """Make an image of about `size` bytes and put it into a new layout at `root`."""
    writer = LayoutWriter(root, time.time)
    await writer.create()
    layers = [
        await _put(
            writer,
            OCI_LAYER,
            await trio.to_thread.run_sync(_layer, rng, number, size * part // sum(LAYER_PARTS)),
        )
        for number, part in enumerate(LAYER_PARTS, start=1)
    ]
    config = await _put_json(
        writer,
        OCI_CONFIG,
        {
            "architecture": "amd64",
            "os": "linux",
            "config": {},
            "rootfs": {"type": "layers", "diff_ids": [str(layer.digest) for layer in layers]},
        },
    )
    manifest = await _put_json(
        writer,
        OCI_MANIFEST,
        {
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor_json(config),
            "layers": [descriptor_json(layer) for layer in layers],
        },
    )
    await writer.tag(name, manifest)
    return DemoImage(name, manifest, config, tuple(layers))


def invalid_blobs(layout: Path, blobs: Sequence[Descriptor]) -> list[str]:
    """Return the digests of the blobs that are missing or corrupt in a layout."""
    return [str(blob.digest) for blob in blobs if not _is_valid(layout, blob.digest)]


def _is_valid(layout: Path, digest: Digest) -> bool:
    try:
        with (layout / "blobs" / digest.algorithm / digest.hex).open("rb") as file:
            return hashlib.file_digest(file, digest.algorithm).hexdigest() == digest.hex
    except FileNotFoundError:
        return False


def _layer(rng: random.Random, number: int, size: int) -> bytes:
    # Random bytes are incompressible, like real compressed layers.
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for start in range(0, size, _FILE_BYTES):
            entry = tarfile.TarInfo(f"demo/layer-{number}/{start}")
            entry.size = min(_FILE_BYTES, size - start)
            archive.addfile(entry, io.BytesIO(rng.randbytes(entry.size)))
    return buffer.getvalue()


async def _put_json(writer: LayoutWriter, media_type: str, document: dict[str, object]) -> Descriptor:
    return await _put(writer, media_type, json.dumps(document, indent=2).encode())


async def _put(writer: LayoutWriter, media_type: str, content: bytes) -> Descriptor:
    digest = await trio.to_thread.run_sync(Digest.of, content)
    ingest = await writer.open_ingest(f"demo-{digest}", digest, len(content))
    if ingest is not None:
        await ingest.write(content)
        await ingest.commit()
    return Descriptor(digest, len(content), media_type)
