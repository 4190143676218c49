"""A field that is nested deeper than Python can print is refused or skipped, wherever it stands."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

import msgpack
import pytest

from fakes.push_pull import decode_push_pull
from fakes.swim_values import address_of, make_record
from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import PackedKey
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.replication.prefetch import messages as prefetch
from spegel_gossip.routing.directory import codec as directory
from spegel_gossip.routing.directory import messages
from spegel_gossip.routing.directory.messages import Record, Summary
from spegel_gossip.swarm import messages as swarm_messages
from spegel_gossip.swim import codec as swim
from spegel_gossip.swim import exchange_codec
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.member import MemberState
from spegel_gossip.swim.messages import Ack, BucketClaims, BucketHashes, Nack, Ping, PingReq

Decode = Callable[[bytes], object]
Values = list[object]
Path = tuple[int, ...]

MARK = msgpack.ExtType(99, b"a field that is to be nested")
DEPTH = 1000
"""Python's recursion limit; msgpack takes 1,024, of which the message has a few."""
KEY = PackedKey(bytes(33))
CLAIM = Claim(make_record("c"), 5, MemberState.DEAD, "b", 60.0)
SPREADING = messages.SwarmState((messages.DownloadProgress(1, 2, 3, 4, 5),), 1, 2, (1,), False, "why")
ANSWER = messages.KeyResult(True, True, (1,), 3, KEY, 4, (messages.TagVersion(KEY, 5, (6,)),), 8, SPREADING)


def datagram(data: bytes) -> object:
    return list(swim.decode_datagram_untrusted(data))


def whole_push_pull(body: bytes) -> object:
    return decode_push_pull(body)


MESSAGES: list[tuple[Decode, bytes]] = [
    *((datagram, swim.encode(one)) for one in (Ping(1, 2, b"n"), Ack(1, 2, b"n", 3), Nack(1), CLAIM)),
    (datagram, swim.encode(PingReq(1, "b", (address_of("b"),)))),
    (whole_push_pull, exchange_codec.encode_push_pull(BucketHashes((0,) * 16))),
    (whole_push_pull, exchange_codec.encode_push_pull(BucketClaims("b", 16, (1, 2), (CLAIM,)))),
    *(
        (directory.decode_untrusted, directory.encode(one))
        for one in (
            messages.Advertise(
                1, 2, 3, (Record(KEY, 1, 2, 3, KEY, 4),), messages.EndOfSync.of(1, Summary(2, 3), 4)
            ),
            messages.Receipt(1, 0),
            messages.Resync(1, 2),
            messages.LookupRequest(1, 0, (messages.LookupKey(KEY, 2),)),
            messages.LookupResponse(1, 2, (ANSWER,)),
        )
    ),
    *(
        (swarm_messages.decode_untrusted, encode(one))
        for one in (
            swarm_messages.Report(1, KEY, swarm_messages.NodeRole.READING, failed=(1,)),
            swarm_messages.Deal(1, swarm_messages.Verdict.READ, (3,), (3,), (3,)),
            swarm_messages.PullReport(1, "a", "b", (swarm_messages.Measurement(1, 2, 3, 4, 5, 6),)),
            swarm_messages.Turn(1, (swarm_messages.Measurement(1, 2, 3, 4, 5, 6),), True, (7,), 8),
        )
    ),
    *(
        (partial(decode_untrusted, kind=type(one), what="message"), encode(one))
        for one in (
            prefetch.PrefetchRequest(bytes(16), "a.b/c:d"),
            prefetch.PullStatus(state=prefetch.PullState.DONE),
        )
    ),
]


def paths(value: object, path: Path = ()) -> Iterator[Path]:
    """Every place of a message: each of its fields, and one more at the end of each of its arrays."""
    yield path
    if isinstance(value, list):
        for index, one in enumerate(value):
            yield from paths(one, (*path, index))
        yield (*path, len(value))


def nested_at(data: bytes, path: Path, *, mark: bytes) -> bytes:
    """Return the message with the field at `path` replaced by one that is as deep as msgpack takes."""
    message: Values = [msgpack.unpackb(data)]
    place, index = message, 0
    for step in path:
        inner = place[index]
        assert isinstance(inner, list)
        place, index = inner, step
    place[index : index + 1] = [MARK]
    return bytes(msgpack.packb(message[0])).replace(msgpack.packb(MARK), mark * DEPTH + b"\x00")


@pytest.mark.parametrize(("decode", "data"), MESSAGES, ids=range(len(MESSAGES)))
@pytest.mark.parametrize("mark", [b"\x91", b"\x81\x01"], ids=["arrays", "maps"])
def test_deep_nesting_is_refused_with_a_decode_error_or_skipped(
    decode: Decode, data: bytes, mark: bytes
) -> None:
    # Every place there is, and not by Hypothesis, which raises the recursion limit meanwhile.
    decode(data)
    for path in paths(msgpack.unpackb(data)):
        with contextlib.suppress(DecodeError):
            decode(nested_at(data, path, mark=mark))
