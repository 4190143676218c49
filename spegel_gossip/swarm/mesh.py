"""Deals sources from a random regular graph: each reader gets its predecessor on each of five cycles.

Every cycle passes through all nodes, so the graph is connected, its depth is logarithmic, and no node has
more than about five readers. A node that joins or leaves changes only its neighbours' sources. (Law and Siu,
"Distributed Construction of Random Expander Networks", 2003.)
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

SOURCES: Final = 5

type _Cycle = list[tuple[bytes, str]]


class Mesh:
    """The nodes of one zone that can serve one blob."""

    def __init__(self, seed: int) -> None:
        """The order of the cycles depends only on `seed`, so a blob's next owner deals the same sources."""
        self._seed = seed
        self._cycles: list[_Cycle] = [[] for _ in range(SOURCES)]

    def add(self, name: str) -> None:
        for cycle, place in self._places(name):
            insort(cycle, place)

    def remove(self, name: str) -> None:
        for cycle, place in self._places(name):
            del cycle[bisect_left(cycle, place)]

    def sources_for(self, reader: str, is_usable: Callable[[str], bool]) -> list[str]:
        """Return the reader's nearest usable predecessor on each cycle, without repeating one."""
        sources: list[str] = []
        for cycle, place in self._places(reader):
            at = bisect_left(cycle, place)
            before = (cycle[at - step][1] for step in range(1, len(cycle) + 1))
            source = next((name for name in before if name not in sources and is_usable(name)), None)
            if source is None:
                break
            sources.append(source)
        return sources

    def _places(self, name: str) -> list[tuple[_Cycle, tuple[bytes, str]]]:
        """Return each cycle, paired with the node's sort key in that cycle."""
        bits = blake2b(f"{self._seed} {name}".encode()).digest()
        return [(cycle, (bits[8 * at : 8 * at + 8], name)) for at, cycle in enumerate(self._cycles)]
