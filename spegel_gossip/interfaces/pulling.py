"""The interface through which the mirror starts pulls of its own, to prefetch an image or as a test."""

import base64
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final, Protocol
from urllib.parse import quote_plus

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference

PULL_TIMEOUT: Final = 3_600.0
"""Seconds after which a pull is cancelled."""

TRUST_DIRECTORY: Final = "trust"
"""In the state directory. It has a directory of hosts for each running test pull."""

MAX_DETAIL: Final = 600
"""The maximum number of characters kept from a pull's error message. The end is kept, as it has the cause."""


class PullProblem(IntEnum):
    """Why a pull failed. The values are part of the wire format and are append-only."""

    NONE = 0
    FAILED = 1
    """The pull failed for a reason that has no code of its own. The error message has the details."""

    UNKNOWN_IMAGE = 2
    UNAUTHORISED = 3
    """The registry denied access, because the node's credentials are missing or insufficient."""

    UNSUPPORTED = 4
    """The node's content store, or its version of spegel-gossip, cannot pull images."""

    UNAVAILABLE = 5
    """The node's content store is unavailable."""

    FILTERED = 6
    """The node's filters exclude the image from mirroring, so peers could not download it from this node."""

    BUSY = 7
    """The node's pull queue is full."""

    UNREACHABLE = 8
    """The node that was asked to pull the image did not respond, or has left the cluster."""

    STOPPED = 9
    """The prefetch was cancelled, or the client that started it stopped polling for progress."""

    TIMED_OUT = 10
    REGISTRY_DOWN = 11
    RATE_LIMITED = 12
    NO_SPACE = 13
    """The image would fill the node's disk to the point at which the kubelet evicts pods."""

    @classmethod
    def _missing_(cls, _value: object) -> PullProblem:
        """Treat a problem of a newer release as a general failure."""
        return cls.FAILED


class PullFailedError(SpegelGossipError):
    """The content store failed to pull an image. `problem` classifies the failure.

    `status` is that of the response at which the pull failed, or 0. `own_words` is the store's whole message
    without the text that the registry has added, which can say anything.
    """

    def __init__(self, problem: PullProblem, detail: str, *, status: int = 0, own_words: str = "") -> None:
        self.problem = problem
        self.detail = detail
        self.status = status
        self.own_words = own_words or detail
        super().__init__(detail)


@dataclass(frozen=True, slots=True, repr=False)
class PullLogin:
    """The credentials for one pull. They stay in the memory of the node that was given them."""

    username: str = ""
    password: str = ""
    identity_token: str = ""

    def redact(self, text: str, image: Reference) -> str:
        """Remove the secret from an error, in which a registry may quote the request.

        A password that is a part of the image's name stays, because the gaps would spell it out.
        """
        basic = base64.b64encode(f"{self.username}:{self.password}".encode()).decode()
        for secret in (basic if self.password else "", self.password, self.identity_token):
            if secret not in str(image):
                text = text.replace(secret, "***").replace(quote_plus(secret), "***")
        return text


type RoomGuard = Callable[[Reference, Callable[[], Digest | None]], AbstractContextManager[None]]
"""Surrounds the pull or copy of an image, and ends it with `PullFailedError` if the image does not fit.

The second argument returns the image's digest, once that is known.
"""

type DescribeImage = Callable[[Reference, Digest], Awaitable[Image]]
"""Lists the blobs that this node needs of the image with a name and a root."""


@dataclass(slots=True)
class CopyProgress:
    expected: int = 0
    received: int = 0


class LoginPuller(Protocol):
    async def pull(self, image: Reference, login: PullLogin | None = None) -> None:
        """Like `ImagePuller.pull`. A login replaces the node's own credentials."""


class PrefetchStore(Protocol):
    """Keeps images so that a pod's pull downloads nothing, but no pod starts without that pull.

    Implemented by `PrefetchedImages`. Each `name` has a tag or a digest, not both. The methods raise
    `ContentStoreError`, or `RoutingError` if they need a peer.
    """

    async def has_pulled(self, name: Reference, root: Digest) -> bool:
        """Return whether this node has the image under its own name, so that a copy would add nothing."""

    async def pull_unnamed(
        self, name: Reference, pull: Callable[[], Awaitable[None]], describe: DescribeImage
    ) -> Digest:
        """Run `pull`, turn the image into a copy unless the node had it before, and return its root.

        After a failure or a crash, the image loses its name as soon as the store responds again.
        """

    async def read_manifest(self, name: Reference, digest: Digest) -> bytes:
        """Return a verified manifest of the repository of `name`, from this node or from a peer."""

    async def add(self, image: Image, progress: CopyProgress) -> str:
        """Copy an image from peers, and unpack it. Return why it had to stay packed, or an empty string."""


class ImagePuller(Protocol):
    """Pulls an image into this node's store through the mirror, using the node's registry credentials.

    Implemented by `ContainerdPuller` and `LayoutPuller`.
    """

    async def pull(self, image: Reference) -> None:
        """Download the blobs of an image that are not stored yet. Raises `PullFailedError` on failure."""


class PlainReply(Enum):
    """How the mirror responds to a request of its own test pull, unless it sends a `Redirect`."""

    MISS = auto()
    """A 404, after which containerd tries its next host."""

    FAILURE = auto()
    """The same, but with an error that does not outrank that host's on containerd 2.x."""

    FOUND = auto()
    """A 200 without a length. containerd follows it with a `GET`, for which it tries no other host."""


@dataclass(frozen=True, slots=True)
class Redirect:
    host: RegistryEndpoint
    path: str
    """The path below the host's API root."""
