"""Applies the filters to the local store: decides which blobs and tags this node shares."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import trio

from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.private_blobs import PrivateBlobs
from spegel_gossip.util.concurrency import Supervise

RECENT_DIGESTS: Final = 4_096
"""The number of allowed digests that are remembered although no local blob or image has them.

A running pull needs this room, because its digests are requested before they are stored. Older digests are
forgotten each time that this many new ones have been added. A later request or image adds a digest again.
"""


class SharingListener(Protocol):
    """Hears when the indexer changes the decision about a blob that is already stored."""

    def on_shared(self, digest: Digest, size: int) -> None: ...

    def on_withheld(self, digest: Digest) -> None: ...


class SharedContent:
    def __init__(
        self,
        *,
        allows_tag: Callable[[TagName], bool],
        indexer: ImageIndexer | None,
        has_filters: bool,
        state_dir: Path | None,
    ) -> None:
        """With filters, a blob is shared only once `indexer` has found it in an image that they allow.

        Without filters, only `--repository-scope` needs an indexer.
        """
        self.allows_tag = allows_tag
        self._indexer = indexer
        self._has_filters = has_filters
        self._sizes: dict[Digest, int] = {}
        """The stored blobs, if there is an indexer."""
        self._added_since_trim = 0
        self._private: PrivateBlobs | None = None
        if indexer is not None and has_filters:
            self._private = PrivateBlobs(
                indexer.reach, state_dir, stored=self._sizes, is_filtered=indexer.is_filtered
            )

    def report_to(self, listener: SharingListener) -> None:
        if self._indexer is None:
            return
        self._indexer.reach.on_reached = partial(self._reached, listener, self._indexer)
        if self._private is not None:
            self._indexer.reach.on_excluded = partial(self._excluded, listener, self._private)

    def start(self, nursery: trio.Nursery, supervise: Supervise) -> None:
        if self._indexer is not None:
            nursery.start_soon(self._indexer.run)
        if self._private is not None:
            nursery.start_soon(supervise, "facts-file", self._private.state_file.run)

    def allows_blob(self, digest: Digest) -> bool:
        if self._indexer is None or not self._has_filters:
            return True
        return self._indexer.reach.is_reached(digest)

    def blob_added(self, digest: Digest, size: int) -> None:
        if self._indexer is not None:
            self._sizes[digest] = size

    def blob_removed(self, digest: Digest) -> None:
        self._sizes.pop(digest, None)
        if self._private is not None:
            self._private.blob_removed(digest)

    def image_changed(self, image: ImageChanged) -> None:
        if self._indexer is not None:
            self._indexer.enqueue(image)

    def image_removed(self, name: Reference) -> None:
        if self._indexer is not None:
            self._indexer.image_removed(name)

    def _reached(self, listener: SharingListener, indexer: ImageIndexer, digest: Digest) -> None:
        if self._has_filters and (size := self._sizes.get(digest)) is not None:
            listener.on_shared(digest, size)
        self._added_since_trim += 1
        if self._added_since_trim >= RECENT_DIGESTS:
            self._added_since_trim = 0
            listed = indexer.listed_digests()
            indexer.reach.trim(lambda one: one in self._sizes or one in listed, keep=RECENT_DIGESTS)

    def _excluded(self, listener: SharingListener, private: PrivateBlobs, digest: Digest) -> None:
        private.added()
        if digest in self._sizes:
            listener.on_withheld(digest)
