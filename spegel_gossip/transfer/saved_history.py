"""Keeps the measurements of registries, and this node's own rate, across restarts."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio

from spegel_gossip.interfaces.messages import Unsigned, decode_saved
from spegel_gossip.swarm.history import History
from spegel_gossip.swarm.messages import Measurements, Rate
from spegel_gossip.util.saved_table import SavedTable

FILE_NAME: Final = "rates.json"


class _SavedIntake(msgspec.Struct):
    rate: Rate
    age_ms: Unsigned


class _Saved(msgspec.Struct):
    saved_at: Annotated[float, msgspec.Meta(ge=0)]
    """The Unix time to which the measurements' ages refer."""

    registries: dict[str, Measurements]
    intake: _SavedIntake | None = None


def restore_history(history: History, state_dir: Path, wall_clock: Callable[[], float]) -> SavedTable[_Saved]:
    """Read the file into `history`, and return the table that writes it once told of a change."""

    def snapshot() -> _Saved:
        now = trio.current_time()
        registries = {name: history.of(name, now) for name in history.registries()}
        content = _Saved(wall_clock(), registries)
        if intake := history.intake:
            content.intake = _SavedIntake(math.ceil(intake.rate), round((now - intake.measured_at) * 1000))
        return content

    table = SavedTable(
        state_dir / FILE_NAME,
        snapshot=snapshot,
        to_json=msgspec.to_builtins,
        loss="after a restart, this node relies on its peers for the rates of registries",
    )
    if (saved := table.read(_parse_untrusted)) is not None:
        saved_at = trio.current_time() - max(0.0, wall_clock() - saved.saved_at)
        for registry, measurements in saved.registries.items():
            history.merge(registry, measurements, saved_at)
        if saved.intake:
            history.took_in(saved.intake.rate, saved_at - saved.intake.age_ms / 1000)
    return table


def _parse_untrusted(data: bytes) -> _Saved:
    return decode_saved(data, _Saved, what=FILE_NAME)
