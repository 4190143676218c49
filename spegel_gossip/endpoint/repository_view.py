"""Limits a request to the blobs of the repository that it names (`admission/repositories.py`)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from spegel_gossip.interfaces.keys import BlobKey
from spegel_gossip.oci.digest import Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class RepositoryView:
    key_of: Callable[[Digest], BlobKey]
    """Returns the key under which to ask peers for a blob."""

    may_read_stored: Callable[[Digest], bool]


EVERYTHING: Final = RepositoryView(key_of=lambda digest: digest, may_read_stored=lambda _digest: True)
"""The view of a registry that has no cluster, and serves one store to anyone."""
