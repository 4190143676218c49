"""The interface for making this node's store pull an image."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Protocol

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference

PULL_TIMEOUT: Final = 3_600.0
"""Seconds after which a pull is cancelled."""

MAX_DETAIL: Final = 600
"""The maximum length of a pull's error detail. The end of the message is kept, as it states the cause."""


class PullProblem(IntEnum):
    """Why a pull failed. The values are part of the wire format and are append-only."""

    NONE = 0
    FAILED = 1
    """Any other failure. See the detail text."""

    UNKNOWN_IMAGE = 2
    UNAUTHORISED = 3
    """The registry requires credentials that are not configured on the node."""

    UNSUPPORTED = 4
    """The node's content store, or its version of spegel-gossip, cannot pull images."""

    UNAVAILABLE = 5
    """The node's content store is unavailable."""

    FILTERED = 6
    """An image filter excludes the image from mirroring, so every node would download it from upstream."""

    BUSY = 7
    """The node's pull queue is full."""

    UNREACHABLE = 8
    """The node did not respond to the pull request."""

    STOPPED = 9
    """The requester cancelled the pull or disconnected."""

    TIMED_OUT = 10
    REGISTRY_DOWN = 11
    RATE_LIMITED = 12


class PullFailedError(SpegelGossipError):
    """The content store failed to pull an image. `problem` classifies the failure."""

    def __init__(self, problem: PullProblem, detail: str) -> None:
        self.problem = problem
        self.detail = detail
        super().__init__(detail)


class ImagePuller(Protocol):
    """Pulls an image into this node's store through the mirror, using the node's registry credentials.

    Implemented by `ContainerdPuller` and `LayoutPuller`.
    """

    async def pull(self, image: Reference) -> None:
        """Fetch the missing parts of an image, or raise `PullFailedError`."""
