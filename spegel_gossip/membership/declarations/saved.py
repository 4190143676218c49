"""The file in which a node saves its declarations, and what an uninstall does to it."""

from pathlib import Path
from typing import Final

import msgspec

from spegel_gossip.interfaces.messages import decode_saved
from spegel_gossip.membership.declarations.table import PURGE, Declaration, TableSnapshot
from spegel_gossip.util.durable import StateFile

FILE_NAME: Final = "declarations.json"
MAX_FILE_BYTES: Final = 8 << 20


class SavedDeclarations(msgspec.Struct):
    cluster: str
    saved_at: float
    declarations: TableSnapshot

    keys: list[str] = []
    """The fingerprints of the cluster keys. They tell one installation from the next."""


def state_file(state_dir: Path) -> StateFile:
    return StateFile(
        state_dir / FILE_NAME,
        max_bytes=MAX_FILE_BYTES,
        loss="after a restart, this node learns of a pause, an outage or a purge only from its peers",
    )


def parse_saved(data: bytes) -> SavedDeclarations:
    return decode_saved(data, SavedDeclarations, what=FILE_NAME)


def end_saved_declarations(state_dir: Path) -> TableSnapshot:
    """End the pause and the outages that a stopped mirror has saved, and return them.

    They are ended and not deleted, to overrule the nodes that miss the uninstall. Purges stay, because the
    tags that they revoke stay on the node too.
    """
    file = state_file(state_dir)
    if (saved := file.read(parse_saved)) is None:
        return []
    current = [one for one in saved.declarations if one.is_in_effect and one.topic.kind != PURGE]
    if current:
        saved.declarations = [
            Declaration(one.topic, one.with_valid_version().version + 1, one.issuer, duration=0)
            if one in current
            else one
            for one in saved.declarations
        ]
        file.write(msgspec.json.encode(saved))
    return current
