"""Parses the parts of an image's config that are needed to unpack the image, and to date it."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError
from spegel_gossip.oci.manifest import Platform, parse_config_platform_untrusted


@dataclass(frozen=True, slots=True)
class ImageConfig:
    platform: Platform

    diff_ids: tuple[Digest, ...]
    """The digest of each layer's uncompressed content."""

    built_at: float
    """The Unix time in `created` to the millisecond, or 0 if that is missing, invalid or before 1970."""


def parse_image_config_untrusted(data: bytes) -> ImageConfig | None:
    """Return None unless the data is a config that names a platform and lists its layers."""
    if (platform := parse_config_platform_untrusted(data)) is None:
        return None
    document = json.loads(data)
    try:
        diff_ids = tuple(Digest.parse(str(text)) for text in document["rootfs"]["diff_ids"])
    except (KeyError, TypeError, InvalidDigestError):
        return None
    return ImageConfig(platform, diff_ids, _unix_time(str(document.get("created"))))


def _unix_time(text: str) -> float:
    try:
        moment = datetime.fromisoformat(text.upper())
    except ValueError:
        return 0
    return max(0, round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp(), 3))
