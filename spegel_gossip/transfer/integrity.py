"""Checks this node's copy of a blob when a reader has received it corrupt, and withdraws a bad copy."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog
import trio

from spegel_gossip.interfaces.content import BlobReader, ContentStoreError
from spegel_gossip.net.streaming.pump import READ_CHUNK
from spegel_gossip.oci.digest import Digest
from spegel_gossip.util.bounded import BoundedTable

log = structlog.get_logger(__name__)

VERDICT_TTL: Final = 60.0
"""Seconds for which the result of checking a copy is reused, because many readers ask at once."""

MAX_VERDICTS: Final = 256
"""At the limit, the oldest verified blob is hashed again."""


class CopyChecker:
    def __init__(self, withdraw: Callable[[Digest], Awaitable[None]] | None) -> None:
        self._withdraw = withdraw
        self._checking = trio.Lock()
        self._verdicts: BoundedTable[Digest, tuple[float, bool]] = BoundedTable(MAX_VERDICTS)

    async def may_send(self, digest: Digest, source: BlobReader, *, is_suspected: bool = False) -> bool:
        """Return whether a copy may be sent. Once a reader suspects it, it must first pass a check."""
        until, is_intact = self._verdicts.get(digest, (0.0, True))
        if trio.current_time() < until or (is_intact and not is_suspected):
            return is_intact
        self._verdicts[digest] = 0.0, False
        async with self._checking:
            until, is_intact = self._verdicts.get(digest, (0.0, False))
            if trio.current_time() >= until:
                is_intact = False
                with suppress(ContentStoreError):  # no verdict, so the next request checks again
                    is_intact = await self._check(digest, source)
                    self._verdicts[digest] = trio.current_time() + VERDICT_TTL, is_intact
        return is_intact

    async def _check(self, digest: Digest, source: BlobReader) -> bool:
        hasher, offset = digest.hasher(), 0
        while data := await source.read_at(offset, READ_CHUNK):
            hasher.update(data)
            offset += len(data)
        if hasher.hexdigest() == digest.hex:
            return True
        log.error(
            "this node's copy of a blob is corrupt, and is no longer offered to peers: check the disk, and "
            "remove the blob with `ctr -n k8s.io content rm DIGEST`",
            digest=str(digest),
        )
        if self._withdraw is not None:
            await self._withdraw(digest)
        return False
