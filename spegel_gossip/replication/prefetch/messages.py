"""The messages of a prefetch.

One request type both starts a pull and polls its progress. A request can be delivered twice, so it carries an
id that prevents a second pull.
"""

from enum import IntEnum
from typing import Annotated, Final, Self

from msgspec import Meta
from msgspec.structs import force_setattr

from spegel_gossip.interfaces.messages import Unsigned, WireStruct
from spegel_gossip.interfaces.pulling import MAX_DETAIL, PullProblem
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.strings import without_surrogates

PULL_PATH: Final = "/prefetch/pull"

COPY_PATH: Final = "/prefetch/copy"

ID_BYTES: Final = 16
MAX_IMAGE: Final = 1_024
"""Maximum length of an image name, in characters."""

MAX_STATUS_DETAIL: Final = MAX_DETAIL + 400
"""Maximum characters of `PullStatus.detail`: the store's error message, and a diagnosis in front of it."""


class PullState(IntEnum):
    """The stage of a pull on one node. The values are part of the wire format, so only append new ones."""

    WAITING = 1
    PULLING = 2
    DONE = 3
    FAILED = 4

    @classmethod
    def _missing_(cls, _value: object) -> PullState:
        """Treat a state of a newer release as a pull that has not ended."""
        return cls.PULLING


class _ImageRequest(WireStruct, frozen=True):
    id: Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
    name: Annotated[str, Meta(max_length=MAX_IMAGE)]

    def __post_init__(self) -> None:
        Reference.parse(self.name)

    @property
    def image(self) -> Reference:
        return Reference.parse(self.name)


class PrefetchRequest(_ImageRequest, frozen=True):
    """Asks a node to pull an image. Repeating the request with the same `id` only polls the progress."""

    is_forced: bool = False
    """Whether to skip the check of the disk space."""


class CopyRequest(_ImageRequest, frozen=True):
    """Asks a node to copy an image from its peers, one of which has pulled it with a login."""

    root: Annotated[str, Meta(max_length=MAX_IMAGE)]
    """The digest to which the name was resolved."""

    is_forced: bool = False

    def __post_init__(self) -> None:
        Reference.parse(self.name)
        Digest.parse(self.root)


class PullStatus(WireStruct, frozen=True, kw_only=True):
    """The progress of a pull on one node."""

    state: PullState
    here: Unsigned = 0
    """Number of bytes of the image that the node has downloaded so far."""

    total: Unsigned = 0
    """Bytes to download; 0 until the manifest arrives."""

    upstream: Unsigned = 0
    """Bytes received from the registry."""

    peers: Unsigned = 0
    """Bytes received from peers."""

    milliseconds: Unsigned = 0
    problem: PullProblem = PullProblem.NONE
    detail: str = ""

    def __post_init__(self) -> None:
        force_setattr(self, "detail", without_surrogates(self.detail[:MAX_STATUS_DETAIL]))

    @classmethod
    def failed(cls, problem: PullProblem, detail: str) -> Self:
        return cls(state=PullState.FAILED, problem=problem, detail=detail)

    @property
    def has_ended(self) -> bool:
        return self.state in {PullState.DONE, PullState.FAILED}
