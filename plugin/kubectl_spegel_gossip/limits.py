"""Which places in a pod each command may take, and for how long. `places` and `in_pod` enforce that.

Five places bound the commands' memory, and no kind of slow command can take them all:

place         0  1  2  3  4
prefetch      x  x
top              x  x
doctor, why   x  x  x  x
cover         x  x  x  x
all others    x  x  x  x  x
"""

from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.eviction import parse_quantity
from kubectl_spegel_gossip.releases import Mirror, mirror_container

COMMANDS_BYTES: Final = 128 * 1024 * 1024
"""The memory that a pod needs beside the mirror's own when five commands run, with a margin.

If the mirror leaves less than that of its limit, each command may take only the first of its places.
"""

RUN_TIMEOUT: Final = 120.0
"""Seconds after which the pod stops a command, unless it is a lasting one.

That is far longer than `doctor IMAGE` takes on a busy node whose registry does not respond.
"""

WAIT_TIMEOUT: Final = 600.0
"""Seconds that a command waits for a place. At the limit, it fails without having run."""


@dataclass(frozen=True)
class CommandLimit:
    places: tuple[int, ...]
    """The command needs one of these, unless there are none. Those that fewer commands share come first."""

    is_lasting: bool = False
    """Whether the command may run for hours. Then neither its run nor its wait has a timeout."""


_QUICK: Final = CommandLimit((4, 3, 2, 1, 0))
_PROBING: Final = CommandLimit((3, 2, 1, 0))
_URGENT: Final = CommandLimit(())
_BY_COMMAND: Final = {
    "prefetch": CommandLimit((0, 1), is_lasting=True),
    "top": CommandLimit((2, 1), is_lasting=True),
    "doctor": _PROBING,
    "why": _PROBING,
    "cover": _PROBING,
    # It starts no program in the pod, so its places are small ones of its own.
    "dashboard": CommandLimit((5, 6, 7), is_lasting=True),
    "pause": _URGENT,
    "resume": _URGENT,
    "outage": _URGENT,
}


def limit_of(command: str, *, has_terminal: bool) -> CommandLimit:
    if command == "top" and not has_terminal:
        return _QUICK  # It prints one screen.
    return _BY_COMMAND.get(command, _QUICK)


def max_mirror_bytes(mirror: Mirror) -> int | None:
    """Return how large the mirror may be for all places to be usable, or None if its pod has no limit."""
    limit = mirror_container(mirror.pod["spec"]).get("resources", {}).get("limits", {}).get("memory", "0")
    return size - COMMANDS_BYTES if (size := int(parse_quantity(limit))) else None
