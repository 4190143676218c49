"""Facts: small versioned values that nodes publish in the directory for name resolution.

A fact travels as a tag record under a key that no image name can produce. Owners of every release therefore
store it, drop it when its publisher leaves, and respond with the highest version.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.keys import PackedKey, pack_private_tag

NO_DIGEST: Final = Digest.of(b"")
"""The value of a fact that has only a version."""


class FactKind(StrEnum):
    """The values are part of the wire format and of `facts.json`."""

    MANIFEST = "manifest"
    """The publisher holds this manifest. Subject: `repository@digest`, and the bare digest."""

    HELD = "held"
    """The publisher holds an image with this tag. The version ranks the image's origin."""

    LOCAL = "local"
    """`repository@digest` was imported or tagged on a node. The version is as for `HELD`."""

    CONFIRMED = "confirmed"
    """The registry resolved this tag or `repository@digest` for a pull."""

    PRESUMED = "presumed"
    """This tag appears to have been pulled while no resolver watched. Version 0: it came from a peer."""

    LISTED = "listed"
    """The registry granted an anonymous request for this name, which a node has imported too."""

    PUBLIC = "public"
    """The repository granted an anonymous request."""

    PRIVATE = "private"
    """The repository denied an anonymous request."""

    REACHED = "reached"
    """A probe for this registry got a response, possibly from a pull-through cache."""

    SERVER_REACHED = "server-reached"
    """A probe got a response from the registry's own server."""

    PROBES_BLOCKED = "probes-blocked"
    """containerd reached this registry although the publisher's probes fail."""

    PROBES_REJECTED = "probes-rejected"
    """containerd pulled from this registry although the publisher's probe got a 5xx response."""

    USED = "used"
    """For `--min-copies`: the publisher pulled or imported this image."""

    COMPLETE = "complete"
    """For `--min-copies`: the publisher holds all of this image without a spare."""

    SPARE = "spare"
    """The publisher holds a spare of this image. The version is since when no node uses it, or 0."""

    @property
    def is_durable(self) -> bool:
        """Whether it is saved across restarts. The others are derived from the content store."""
        return self not in {
            FactKind.MANIFEST,
            FactKind.HELD,
            FactKind.USED,
            FactKind.COMPLETE,
            FactKind.SPARE,
        }


@dataclass(frozen=True, slots=True)
class FactKey:
    kind: FactKind
    subject: str
    platform: str = ""
    """`os/architecture`, for a fact that applies to one platform only."""

    def packed(self) -> PackedKey:
        text = f"{self.kind} {self.subject} {self.platform}"
        return pack_private_tag(hashlib.blake2b(text.encode(), digest_size=20).digest())


@dataclass(frozen=True, slots=True)
class Fact:
    version: int
    """The highest version in the cluster wins. Unix milliseconds, unless the kind says otherwise."""

    digest: Digest = NO_DIGEST
