"""The interface through which `prefetch` pulls an image into the local content store."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Protocol

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference

PULL_TIMEOUT: Final = 3_600.0
"""Seconds after which a pull is cancelled."""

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


class ImagePuller(Protocol):
    """Pulls an image into this node's store through the mirror, using the node's registry credentials.

    Implemented by `ContainerdPuller` and `LayoutPuller`.
    """

    async def pull(self, image: Reference) -> None:
        """Download the blobs of an image that are not stored yet. Raises `PullFailedError` on failure."""
