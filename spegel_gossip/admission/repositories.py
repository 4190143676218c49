"""Decides which blobs a pull may read: only those of the repository that it names.

Anyone can list any digest in an image, so a manifest proves nothing about the blobs in it. A node offers a
blob under a repository only if it knows the blob's *provenance*, in one of these ways:

    it received the blob       in a download for that repository, from the registry or from a peer
    it had the blob already    when a pull from that repository listed it, so that containerd handed it over
    it imported the image      which takes root on the node
    another node knows it      for a blob that a spare or a warm image finds on this node's disk

Holders check nothing. A pull simply never learns of the nodes that have a blob only for other repositories.
`routing/lookup/holdings.py` keeps the records.
"""

from dataclasses import dataclass


def may_read_stored(*, has_provenance: bool, owns_store: bool, is_hidden: bool) -> bool:
    """Return whether a client may read a blob from this node's own store.

    The client that `owns_store` can take any blob from there without the mirror, except a hidden manifest.
    """
    return has_provenance or (owns_store and not is_hidden)


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobListing:
    """An image on this node lists a blob."""

    is_imported: bool
    is_copy: bool
    """Whether the mirror has stored the image, so that no pod has pulled it here."""

    is_stored: bool
    """Whether the blob is where the image's pull could have found it."""

    recorded_at: float
    """The Unix time in the image's record."""

    doubted_until: float | None
    """The time in the repository's newest record that is known to have listed the blob without provenance."""


def shows_provenance(listing: BlobListing) -> bool:
    """Return whether an image shows that a blob belongs to its repository."""
    if listing.is_imported:
        return True
    if not listing.is_stored:
        return False
    if listing.doubted_until is None:
        return True
    return not listing.is_copy and listing.recorded_at > listing.doubted_until
