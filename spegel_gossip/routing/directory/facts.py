"""Facts: small versioned values about images and registries that nodes share through the directory.

A fact is encoded as a tag record, under a key that no image name can produce. Older releases therefore handle
facts too: they store them, drop them when the publisher leaves, and return the highest version.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.keys import PackedKey, pack_private_tag

NO_DIGEST: Final = Digest.of(b"")
"""The placeholder digest for a `Fact` that carries only a version."""


class FactKind(StrEnum):
    """The kinds of statement that a node can publish. The values appear on the wire and in `facts.json`."""

    MANIFEST = "manifest"
    """The publishing node holds this manifest. Published for both `repository@digest` and the bare digest."""

    HELD = "held"
    """The publishing node holds an image with this tag.

    The version is a priority: imported images rank above pulled ones, and pulled above retagged ones.
    """

    LOCAL = "local"
    """`repository@digest` was imported or retagged on a node. The version is a priority, as for `HELD`."""

    CONFIRMED = "confirmed"
    """The registry resolved this tag or `repository@digest` for a pull."""

    PRESUMED = "presumed"
    """This tag was probably pulled from the registry, but the mirror did not see the pull.

    The version is the estimated pull time, or 0 if the image came from a peer.
    """

    LISTED = "listed"
    """The registry publicly serves an image with the same name as one that a node has imported."""

    PUBLIC = "public"
    """The repository granted an anonymous request."""

    PRIVATE = "private"
    """The repository denied an anonymous request."""

    REACHED = "reached"
    """A probe for this registry got a response, possibly from a pull-through cache."""

    SERVER_REACHED = "server-reached"
    """A probe got a response from the registry's own server."""

    PROBES_BLOCKED = "probes-blocked"
    """containerd on the publishing node reached this registry, although the mirror's probes fail."""

    PROBES_REJECTED = "probes-rejected"
    """containerd pulled from this registry, although the mirror's probe got a 5xx response."""

    USED = "used"
    """The publishing node pulled or imported this image. Used by `--min-copies`."""

    COMPLETE = "complete"
    """The publishing node has the whole image, and not merely as an extra copy made for `--min-copies`."""

    SPARE = "spare"
    """The publishing node holds an extra copy of this image, made to satisfy `--min-copies`.

    The version is the time since which no node has used the image, or 0 while it is in use.
    """

    @property
    def is_durable(self) -> bool:
        """Whether facts of this kind are saved across restarts, instead of rebuilt from the content store."""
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
    """Usually a Unix time in milliseconds. If several nodes publish a key, the highest version wins."""

    digest: Digest = NO_DIGEST
