"""A test harness for `Owner`, with a fake directory and clock."""

from dataclasses import replace

from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.swarm.messages import (
    FetchNeed,
    FetchRequest,
    FetchResponse,
    Progress,
    ProgressItem,
    ProgressState,
)
from spegel_gossip.routing.swarm.owner import BlobRecord, Owner
from spegel_gossip.swim.names import name_hash

MIB = 1 << 20
TOTAL = 100 * MIB
NODES = [f"n{number}" for number in range(10)]
NAMES = {name_hash(name): name for name in NODES}
KEY = pack_key(Digest.parse("sha256:" + "ab" * 32))


class ScriptedOwner:
    """Sends requests and progress reports to an `Owner`, as nodes would."""

    def __init__(self, known: BlobRecord | None = None, zones: dict[str, str] | None = None) -> None:
        self.known = known or BlobRecord()
        self.now = 100.0
        self.owner = Owner(self._known, zones or dict.fromkeys(NODES, "z"), 0, NAMES.get)
        self._ids = 0

    def _known(self, _key: PackedKey, asker: str) -> BlobRecord:
        return replace(self.known, holders=tuple(name for name in self.known.holders if name != asker))

    def ask(
        self,
        name: str,
        *,
        offset: int = 0,
        total: int = TOTAL,
        failed: tuple[str, ...] = (),
        stalled: tuple[str, ...] = (),
        must_decide: bool = False,
        can_serve_partial: bool = True,
        missing_bytes: int = 0,
        is_lease_only: bool = False,
        is_untested: bool = False,
    ) -> FetchResponse:
        self._ids += 1
        need = FetchNeed(
            offset,
            total,
            can_serve_partial=can_serve_partial,
            missing_bytes=missing_bytes,
            is_lease_only=is_lease_only,
            is_untested=is_untested,
        )
        ask = FetchRequest(self._ids, KEY, 0, need, must_decide)
        return self.owner.handle_request(name, ask, failed, stalled, self.now, 1_000)

    def report(
        self,
        name: str,
        offset: int,
        *,
        token: int = 0,
        state: ProgressState = ProgressState.ARRIVING,
        parent: str = "",
    ) -> None:
        item = ProgressItem(KEY, token, offset, TOTAL, state, name_hash(parent) if parent else 0)
        self.owner.progress(name, Progress(1, 0, False, (item,)), self.now, 1_000)

    def drain_responses(self) -> dict[str, FetchResponse]:
        """Return the responses sent to waiting nodes since the last call."""
        return dict(self.owner.drain_responses())

    def pass_time(self, seconds: float, *reporters: tuple[str, int, int]) -> None:
        """Advance the clock while each (name, offset, token) keeps reporting the same progress."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.25)
            for name, offset, token in reporters:
                self.report(name, offset, token=token)
            self.owner.handle_timer(self.now)


def source(told: FetchResponse) -> str:
    """Return the name of the source in a response."""
    [hashed] = told.sources
    return NAMES[hashed]
