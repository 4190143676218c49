"""What the fixtures of this folder give, by type, and the stores that its tests begin with."""

from collections.abc import Awaitable, Callable

import pytest

from fakes.blob_sources import Ending
from fakes.holders import RawAnswer, ScriptedHolder
from fakes.memory_store import MemoryStore
from integration.transfer.swarms import PATIENT
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.interfaces.transfer import BlobStream
from spegel_gossip.net.streaming.delivery import Delivery
from spegel_gossip.transfer.config import TransferConfig

for_each_ending = pytest.mark.parametrize(
    ("ending", "config"),
    [pytest.param(one, TransferConfig() if one is Ending.STALL else PATIENT, id=one.name) for one in Ending],
)
"""Runs a test with each way in which a response can end. Only a stall needs short timeouts."""

type Blob = Callable[[int], bytes]
type ServeStore = Callable[[str, ContentStore], Awaitable[Peer]]
type ScriptHolder = Callable[[str, Callable[[str], RawAnswer | None]], ScriptedHolder]
type Consume = Callable[[BlobStream], Awaitable[tuple[Delivery, bytes]]]


def holding(data: bytes) -> MemoryStore:
    """Return a store that holds one blob."""
    store = MemoryStore()
    store.add_blob(data)
    return store


def answer(
    data: bytes, head: str, *, given: int | None = None, piece: int = 0, pause: float = 0
) -> RawAnswer:
    """The answer of a holder of `data`, in pieces if so wanted, to a request with a Range or without."""
    lines = dict(line.lower().split(": ", 1) for line in head.split("\r\n") if ": " in line)
    first, _, last = lines.get("range", "bytes=0-").removeprefix("bytes=").partition("-")
    start, stop = int(first), min(int(last) + 1, len(data)) if last else len(data)
    headers = {"Content-Length": str(stop - start)}
    if "range" in lines:
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(data)}"
    body = data[start:stop] if given is None else data[start : start + given]
    ending = Ending.STALL if given is None else Ending.CLOSE
    return RawAnswer(206 if "range" in lines else 200, headers, body, ending, piece, pause)


def is_paced(rate: int, data: bytes) -> Callable[[str], RawAnswer]:
    return lambda head: answer(data, head, piece=rate // 20, pause=0.05)
