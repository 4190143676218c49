"""Parses the parts of an image's config that are needed to unpack the image, and to date it."""

import json
from dataclasses import dataclass

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError
from spegel_gossip.oci.manifest import Platform, parse_config_platform_untrusted


@dataclass(frozen=True, slots=True)
class ImageConfig:
    platform: Platform

    diff_ids: tuple[Digest, ...]
    """The digest of each layer's uncompressed content."""

    created: str
    """When the image was built. It should be in the format of RFC 3339."""


def parse_image_config_untrusted(data: bytes) -> ImageConfig | None:
    """Return None unless the data is a config that names a platform and lists its layers."""
    if (platform := parse_config_platform_untrusted(data)) is None:
        return None
    document = json.loads(data)
    try:
        diff_ids = tuple(Digest.parse(str(text)) for text in document["rootfs"]["diff_ids"])
    except KeyError, TypeError, InvalidDigestError:
        return None
    return ImageConfig(platform, diff_ids, str(document.get("created")))
