"""The swarm's datagrams. They share a channel with the directory's."""

from enum import IntEnum
from typing import Annotated, Final

from msgspec import Meta

from spegel_gossip.interfaces import messages as wire
from spegel_gossip.interfaces.keys import MAX_PACKED_KEY, MIN_PACKED_KEY, PackedKey
from spegel_gossip.interfaces.messages import Unsigned, WireStruct, tag_of

TICK_INTERVAL: Final = 0.1
"""Seconds between calls of `SwarmNode.tick`, unless the node is idle."""

REPORT_INTERVAL: Final = 0.5
"""Seconds between a node's reports on a download."""

MAX_PAUSE: Final = 10.0
"""The most seconds by which an owner can delay a node's next report."""

SILENCE_TIMEOUT: Final = 3.0
"""Seconds of silence after which an owner forgets a download, and a reader gives up a link."""

MAX_NAMES: Final = 32
"""Maximum length of a list of members, so that a message fits in a datagram."""

MAX_MEASUREMENTS: Final = 8
"""Maximum number of measurements of a registry that are kept. Each node's latest one goes first."""

Key = Annotated[PackedKey, Meta(min_length=MIN_PACKED_KEY, max_length=MAX_PACKED_KEY)]
Names = Annotated[tuple[Unsigned, ...], Meta(max_length=MAX_NAMES)]
"""Members, by the hashes of their names."""


class NodeRole(IntEnum):
    """What a node is doing with a blob."""

    READING = 0
    """The node reads pieces from peers."""

    WAITING = 1
    """The node reads only a complete copy, because the blob is small."""

    FETCHING = 2
    """The node has a lease: its containerd downloads the blob from the registry."""

    COMMITTING = 3
    """The node has read every byte, and containerd is verifying the blob."""

    HOLDING = 4
    GONE = 5


class Report(WireStruct, frozen=True, tag=40):
    """A download's state, sent to the blob's owner. READING and WAITING reports get a `Deal`."""

    id: Unsigned
    key: Key
    role: NodeRole
    offset: Unsigned = 0
    size: Unsigned = 0
    can_serve: bool = False
    """Whether peers can read the node's partial copy."""

    failed: Names = ()
    """The sources that failed for this download."""

    wants_lease: bool = False
    """Reserved."""

    is_queued: bool = False
    """Whether the leased download has not started, because containerd is fetching other blobs first."""

    must_decide: bool = False
    """Whether every owner has declined, so that the recipient must decide."""

    wants_pieces: bool = False
    """Whether the reader reads pieces already, or its stream is too slow."""

    slot: Unsigned = 0
    """A number that differs between a node's concurrent requests, so that each gets another holder."""

    limit: Unsigned = 0
    """Reserved."""

    reach_ms: Unsigned = 0
    """The round-trip time beyond which the reader prefers the registry to a peer, or 0 for no limit."""

    holders: Names = ()
    """Holders that the reader has looked up, because the recipient may lack their records."""

    is_impatient: bool = False
    """Whether the reader's pull has been slow, so that it also wants holders at farther sites."""

    multiplier_percent: Unsigned = 100
    """A lease holder's multiplier. See `contention`."""

    gives_way: bool = False
    """Whether the reader is slow, and would rather wait than become an entry point. See `giving_way`."""


class FollowerReport(Report, frozen=True, tag=45):
    """A `follower`'s report. It has its own tag, so that no owner mistakes it for a pull's report."""


class Verdict(IntEnum):
    READ = 0
    """Read from the dealt sources. If there are none, wait."""

    LEASE = 1
    """Fetch the blob from the registry."""

    DECLINED = 2
    """Ask another owner."""


class Deal(WireStruct, frozen=True, tag=41):
    """An owner's response to the `Report` with the same id. It replaces earlier deals."""

    id: Unsigned
    verdict: Verdict
    sources: Names = ()
    origins: Names = ()
    """The entry points from which the sources get the blob. Empty if there are more than `mesh.SOURCES`."""

    holders: Names = ()
    """The `sources` that have a complete copy."""

    is_queued: bool = False
    """Whether every entry point's lease is queued."""

    reserved: bool = False
    """Reserved."""

    wait_ms: Unsigned = 0
    """Reserved."""

    pause_ms: Unsigned = 0
    """How long the reader should send no routine report. See `pacing`."""

    multiplier_percent: Unsigned = 100
    """The entry point's multiplier, if the entry point is a lease holder. See `contention`."""


Rate = Annotated[int, Meta(ge=1)]
"""Bytes per second."""


class Measurement(WireStruct, frozen=True):
    """The best rates that one node has measured for a registry."""

    node: Unsigned
    age_ms: Unsigned
    rate: Rate
    blob_rate: Rate
    latency_ms: Unsigned
    capacity: Rate
    """Reserved. Peers reject a message in which it is 0."""

    solo_rate: Unsigned = 0
    """The best rate of a blob that was the node's only download from a registry, or 0."""

    shared_rate: Unsigned = 0
    """The best total rate of several downloads at once, or 0."""


Measurements = Annotated[tuple[Measurement, ...], Meta(max_length=MAX_MEASUREMENTS)]
Name = Annotated[str, Meta(max_length=512)]


class PullReport(WireStruct, frozen=True, tag=43):
    """A pull's state, sent to its registry's owner, which responds with a `Turn`."""

    id: Unsigned
    registry: Name
    repository: Name
    measurements: Measurements = ()
    trial_size: Unsigned = 0
    """The bytes of the trial that the pull asks for, or 0."""

    trials: Unsigned = 0
    """How many trials the pull has started."""

    has_won: bool = False
    is_trying: bool = False
    """Whether the latest trial has no verdict yet."""

    spent: Unsigned = 0
    lost: Unsigned = 0
    """`spent` counts the bytes of all of the pull's trials, and `lost` those of the trials that it lost."""

    unused: None = None
    request: Unsigned = 0
    """The sequence number of the pull's current request for a turn."""

    largest: Unsigned = 0
    """The size of the pull's largest blob, which tells the images of one repository apart."""

    ceiling: Unsigned = 0
    """The pull's own contribution to `Estimate.ceiling`."""


class Turn(WireStruct, frozen=True, tag=44):
    id: Unsigned
    measurements: Measurements
    is_granted: bool
    triers: Names = ()
    """Reserved."""

    spent: Unsigned = 0
    lost: Unsigned = 0
    """Sums of the reported fields: `spent` over the repository's pulls, and `lost` over the image's pulls."""

    unused: None = None
    request: Unsigned = 0
    """Repeats `PullReport.request`, so that a pull can ignore the grant of a request that it has withdrawn.

    The owner may have given that turn to another pull.
    """

    pause_ms: Unsigned = 0
    """As in a `Deal`."""

    ceiling: Unsigned = 0
    """The highest `PullReport.ceiling` among the image's pulls."""


Message = Report | Deal | PullReport | Turn

_TYPES: Final[dict[object, type[Message]]] = {
    kind.__struct_config__.tag: kind for kind in (Report, FollowerReport, Deal, PullReport, Turn)
}


def decode_untrusted(data: bytes) -> Message | None:
    """Decode a swarm message. Return None for any other routing message.

    Raises:
        DecodeError: the message is malformed.
    """
    kind = _TYPES.get(tag_of(data))
    return None if kind is None else wire.decode_untrusted(data, kind, what="swarm message")
