"""Records a private prefetch's pull on disk, so that its image names are deleted even after a crash.

CRI cannot label the images that it pulls. A name is therefore attributed to the prefetch if containerd did
not have the name before the pull, unless the image records show that a pod has pulled the image too.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.messages import decode_saved
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, pinned
from spegel_gossip.stores.containerd.service import MAX_MESSAGE_BYTES
from spegel_gossip.stores.inventory import ImageRecord
from spegel_gossip.util.durable import StateFile, replace_file, sync_directory
from spegel_gossip.util.resources import run_in_thread

FILE_NAME: Final = "prefetch.json"


class PrivatePull(msgspec.Struct, frozen=True):
    name: str

    before: dict[str, str]
    """The digest of each of containerd's images when the pull began."""

    ended_at: float | None = None
    """A Unix time, or None if the mirror has not seen the pull end."""

    def __post_init__(self) -> None:
        Reference.parse(self.name)

    def own_records(self, records: Sequence[ImageRecord]) -> list[ImageRecord]:
        """Return the records that only this pull has made.

        The record called `name` comes last, because an interrupted deletion needs it to find the others.
        """
        root = next((one.target.digest for one in records if one.name == self.name), None)
        if root is None:
            return []
        names = {self.name, str(pinned(Reference.parse(self.name), root))}
        if any(self.before.get(name) == str(root) for name in names):
            return []
        own = []
        for one in records:
            if one.spare_of or one.target.digest != root or self.before.get(one.name) == str(root):
                continue
            # CRI also names an image by its ID, which no other name can look like.
            is_id = Digest.parse_or_none(one.name) is not None
            is_later = self.ended_at is not None and one.updated_at > self.ended_at
            if not is_id and (is_later or one.name not in names):
                return []
            if not (is_id and one.name in self.before):
                own.append(one)
        return sorted(own, key=lambda one: one.name == self.name)


class PullJournal:
    """Holds at most one pull."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / FILE_NAME
        loss = "an image whose prefetch was interrupted may keep its name, so that pods need no secret for it"
        self.pull = StateFile(self._path, max_bytes=MAX_MESSAGE_BYTES, loss=loss).read(_parse)

    async def save(self, pull: PrivatePull | None) -> None:
        """Replace the entry. If the disk fails, raise `ContentStoreError`, and keep the entry in memory."""
        self.pull = pull
        try:
            await run_in_thread(self._write, pull)
        except OSError as exc:
            raise ContentStoreError(
                f"cannot write {self._path} ({exc.strerror}): check the state directory and its disk"
            ) from exc

    def _write(self, pull: PrivatePull | None) -> None:
        if pull is None:
            self._path.unlink(missing_ok=True)
        else:
            replace_file(self._path, msgspec.json.encode(pull))
        sync_directory(self._path.parent)


def _parse(content: bytes) -> PrivatePull:
    return decode_saved(content, PrivatePull, what=FILE_NAME)
