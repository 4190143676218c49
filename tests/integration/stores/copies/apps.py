"""Small images whose layers have names."""

from dataclasses import replace

from lab import images
from simulation.content import chain_of
from simulation.registry import Catalog, diff_id_of
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference

LAYER_BYTES = 1000
PULLED_AT = 1_700_000_000

CATALOG = Catalog()
"""The content of every app's blobs."""

LAYER_NAMES = {}
"""The name of each layer, by its digest and by its chain ID."""


class App:
    """An image. `packed` and `warm` describe its two copies, and `built` describes it to the model."""

    def __init__(
        self,
        name,
        layers,
        *,
        architecture="amd64",
        layer_type=images.LAYER_GZIP,
        has_index=False,
        diff_id=diff_id_of,
    ):
        blobs = [images.Blob.of(layer_type, layer.encode().ljust(LAYER_BYTES)) for layer in layers]
        artifact = images.image_of([(blob, diff_id(blob.digest)) for blob in blobs], name, architecture)
        manifests = [artifact.root]
        if has_index:
            manifests.insert(0, images.index_of({architecture: artifact, "s390x": images.image(1)}).root)
        CATALOG.blobs |= {blob.digest: blob.head for blob in (*manifests, *artifact.blobs)}

        self.name = f"registry.test/{name}"
        self.built = CATALOG.parse(manifests[0].descriptor())
        self.packed = Image(
            name=Reference.parse(self.name),
            manifests=_describe(manifests),
            parts=_describe(artifact.blobs),
            updated_at=PULLED_AT,
        )
        self.warm = replace(self.packed, is_warm=True)
        self.layers = dict(zip(layers, self.packed.parts[1:], strict=True))
        self.chain_ids = dict(zip(layers, chain_of(self.built.layers), strict=True))
        for layer in layers:
            LAYER_NAMES[str(self.layers[layer].digest)] = LAYER_NAMES[self.chain_ids[layer]] = layer


def _describe(blobs):
    return tuple(Descriptor(Digest.parse(blob.digest), blob.size, blob.media_type) for blob in blobs)


def layers_among(keys):
    """Return the sorted names of the layers among some digests or chain IDs."""
    return sorted(LAYER_NAMES[str(key)] for key in keys if str(key) in LAYER_NAMES)


V1 = App("app:v1", ["base", "v1"])
V2 = App("app:v2", ["base", "v2"])
TOOL = App("tool:v1", ["tool"])
WITH_INDEX = App("multi:v1", ["multi"], has_index=True)
FOR_ARM = App("arm:v1", ["arm"], architecture="arm64", has_index=True)
ENCRYPTED = App("secret:v1", ["secret"], layer_type=f"{images.LAYER_GZIP}+encrypted")
WITH_INVALID_CONFIG = App("invalid:v1", ["invalid"], diff_id=lambda _digest: "no digest")
