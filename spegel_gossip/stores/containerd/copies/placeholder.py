"""The image that CRI lists in place of a warm image.

CRI starts a pod from any image that it lists, if the pod names the image's ID, and nothing checks a pull
secret then. A warm image's record therefore points at a placeholder with an ID of its own and no files. The
kubelet can still remove the placeholder as an unused image, which frees the warm image.

The placeholder lists no layers, so that every version of containerd can import it from an export. The kubelet
therefore does not count the space that the removal frees, and may remove more unused images in that pass.
"""

import json

from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.media_type import OCI_CONFIG, OCI_MANIFEST


def placeholder(image: Image, platform: Platform) -> dict[Descriptor, bytes]:
    """Return the placeholder's manifest and then its config."""
    config, config_content = _document(
        OCI_CONFIG,
        {
            "architecture": platform.architecture,
            "os": platform.os,
            "config": {"Labels": {"spegel-gossip/placeholder-for": image.key}},
            "rootfs": {"type": "layers", "diff_ids": []},
        },
    )
    manifest, content = _document(
        OCI_MANIFEST,
        {
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": {"mediaType": OCI_CONFIG, "digest": str(config.digest), "size": config.size},
            "layers": [],
        },
    )
    return {manifest: content, config: config_content}


def _document(media_type: str, fields: object) -> tuple[Descriptor, bytes]:
    content = json.dumps(fields).encode()
    return Descriptor(Digest.of(content), len(content), media_type), content
