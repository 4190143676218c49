"""Asserts that the registry sent an image only once to nodes that pulled it simultaneously."""

from collections.abc import Iterable, Mapping
from typing import Any

from lab.images import Artifact

MAX_SENT = 3
"""The maximum number of copies that the registry may send, even when nodes fail."""

REREAD = 0.05
"""The fraction of an image that may be sent twice because a reader switched sources."""


def fetched_again(answers: Iterable[Mapping[str, Any]]) -> int:
    """Count the leases that moved to a second node, given each node's `/leases` response.

    Simultaneous pulls can starve processes of CPU. A ring owner that does not respond for 0.6 s is replaced
    by the next owner, and a node that makes no progress loses its lease.
    """
    counts = [answer["counts"] for answer in answers]
    return sum(one["stood_in"] + sum(one["lost"].values()) for one in counts)


def assert_sent_once(image: Artifact, sent: int, answers: Iterable[Mapping[str, Any]]) -> None:
    """Assert that the registry sent each blob once, plus one blob for each lease that moved.

    `sent` is the registry's count of blob bytes, and `answers` holds each node's `/leases` response.
    """
    size, largest = sum(blob.size for blob in image.blobs), max(blob.size for blob in image.blobs)
    again = fetched_again(answers)
    assert sent <= (1 + REREAD) * size + again * largest, f"{again} leases moved to another node"
    assert sent <= MAX_SENT * size
