"""The interface for making this node's store pull an image."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, Protocol

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference

PULL_TIMEOUT: Final = 3_600.0
"""Seconds after which a pull is cancelled."""

MAX_DETAIL: Final = 600
"""Characters kept from the end of a store's error message, where the cause is."""


class PullProblem(IntEnum):
    """Why a pull failed. The values are part of the wire format and are append-only."""

    NONE = 0
    FAILED = 1
    """Any other failure. See the detail text."""

    UNKNOWN_IMAGE = 2
    UNAUTHORISED = 3
    """The registry wants credentials that the node's own configuration does not have."""

    UNSUPPORTED = 4
    """The node's store or release does not support pulling."""

    UNAVAILABLE = 5
    """The store is down."""

    FILTERED = 6
    """A filter excludes the image, so every node would fetch it from the registry."""

    BUSY = 7
    """The node's pull queue is full."""

    UNREACHABLE = 8
    """The node does not answer."""

    STOPPED = 9
    """The requester cancelled the pull or went away."""

    TIMED_OUT = 10
    REGISTRY_DOWN = 11
    RATE_LIMITED = 12


class PullFailedError(SpegelGossipError):
    """The store did not pull the image."""

    def __init__(self, problem: PullProblem, detail: str) -> None:
        self.problem = problem
        self.detail = detail
        super().__init__(detail)


class ImagePuller(Protocol):
    """Pulls through this node's mirror with the store's own credentials.

    Implemented by `ContainerdPuller` and `LayoutPuller`.
    """

    async def pull(self, image: Reference) -> None:
        """Fetch the missing parts of an image, or raise `PullFailedError`."""
