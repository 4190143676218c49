"""The interfaces for finding the nodes that have a blob or tag."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, Self

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.interfaces.facts import Fact, FactKey
from spegel_gossip.interfaces.keys import BlobKey, Key, RepositoryBlob
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, TagName, repository_of
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import MemberDetail

OPEN_PORTS = "run `spegel-gossip members`, and open the peer port (UDP and TCP) on the unreachable nodes"

MAX_CLOCK_LEAD_MS: Final = 5_000
"""The furthest that a published time may be in the future and still say how old something is."""

SITE_RADIUS: Final = 0.01
"""Seconds of round-trip time within which members count as one site, because none is clearly nearer."""

_DIGEST_PREFIXES = ("sha256:", "sha512:")


def parse_key(text: str) -> Key:
    """Parse a digest or an image reference into the blob or tag to look up.

    Docker's short names are accepted, and a digest takes precedence over a tag.

    Raises:
        InvalidDigestError: the text has a digest prefix but is malformed.
        InvalidReferenceError: the text is neither a digest nor an image reference.
    """
    # The grammar would read `sha256:ab` as a tag of docker.io/library/sha256, which is never intended.
    if text.startswith(_DIGEST_PREFIXES):
        return Digest.parse(text)
    reference = Reference.parse(text)
    # Prefer the digest, because the tag may have moved.
    if reference.digest is not None:
        return RepositoryBlob(repository_of(reference), reference.digest)
    if reference.tag_name is None:
        raise InvalidReferenceError(text, "the reference has neither a tag nor a digest")
    return reference.tag_name


class RoutingError(SpegelGossipError):
    """No peer is available to serve the requested blob or tag."""

    remedy = ""
    """The next step that `explain` and `doctor` suggest to the operator, or an empty string."""


class NoHolderError(RoutingError):
    """The directory lists no node that has the blob or tag."""

    def __init__(self, key: Key) -> None:
        self.key = key
        super().__init__(f"no node in the cluster has {key}")


class HoldersSkippedError(NoHolderError):
    """Every node that has the content is temporarily skipped, because connections to it failed."""

    remedy = OPEN_PORTS

    def __str__(self) -> str:
        return f"recent connections to all nodes that have {self.key} failed"


class FetchLeasedError(NoHolderError):
    """This node was chosen to fetch the blob from the registry on behalf of the cluster."""

    def __str__(self) -> str:
        return f"this node fetches {self.key} from the registry for the cluster"


class OwnersUnreachableError(RoutingError):
    """None of the members that track the key's holders (its ring owners) could be reached."""

    remedy = OPEN_PORTS

    def __init__(self, key: Key) -> None:
        self.key = key
        super().__init__(f"cannot look up {key}: its directory nodes (ring owners) did not respond")


class AllHoldersFailedError(RoutingError):
    """Every attempt to download a blob or manifest from a peer failed."""

    def __init__(self, key: Key, attempts: Sequence[str]) -> None:
        """`attempts` describes each failed transfer, in the form `peer name: reason`."""
        self.key = key
        self.attempts = tuple(attempts)
        super().__init__(f"cannot fetch {key} from any peer: {'; '.join(self.attempts) or 'none tried'}")


@dataclass(frozen=True, slots=True)
class Peer:
    """Another live node in the cluster, with its zone and addresses."""

    name: str
    zone: str
    addresses: tuple[Address, ...]
    """The addresses on which the node accepts peer traffic, in order of preference."""

    @classmethod
    def of(cls, detail: MemberDetail) -> Self:
        """Return a member as a peer, preferring the address that gossip uses."""
        record = detail.member.record
        return cls(record.name, record.zone, tuple(dict.fromkeys((detail.address, *record.addresses))))


@dataclass(frozen=True, slots=True)
class Holders:
    """The live peers that have a blob."""

    holders: tuple[Peer, ...]
    """The peers to download the blob from, this zone's first. The local node is never included."""

    size: int
    """The blob's size in bytes, or 0 if no holder reported it."""


@dataclass(frozen=True, slots=True)
class TagHolders:
    """The digest that the upstream registry most recently returned for a tag, and the peers that have it."""

    digest: Digest
    observed_at: float
    """The Unix time at which the upstream registry last resolved the tag to `digest`, or 0 if unknown."""

    holders: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class Purge:
    """An operator's command to forget the digests that a tag resolved to until then. Times are Unix ms."""

    at_ms: int
    """The time of the command, as the node that ran it stated it."""

    local_ms: int
    """The same moment, computed from the purge's age and this node's reading of the cluster's clock."""

    now_ms: int

    def covers(self, at_ms: int) -> bool:
        """Return whether the purge applies to a record with this time.

        A time in the future comes from a wrong clock. Such a record may predate the purge, so it is covered.
        """
        return not self.local_ms < at_ms <= self.now_ms + MAX_CLOCK_LEAD_MS


type PurgeOf = Callable[[str], Purge | None]
"""A callback that returns the purge in effect for a `registry/repository:tag`, if any."""


class TagRouter(Protocol):
    """Resolves tags in the cluster. Implemented by `Lookup`, and by `NoPeers` without a cluster."""

    async def lookup_tag(self, name: TagName) -> TagHolders:
        """Return the newest digest that the cluster knows for a tag, and the peers that have the image.

        The list of peers is empty if only the local node can serve the manifest.

        Raises:
            NoHolderError: no reachable node has a complete image with the tag.
            OwnersUnreachableError: the tag's ring owners did not respond.
        """

    def tag_observed_at(self, name: TagName, digest: Digest) -> float | None:
        """Return the Unix time at which the upstream registry last resolved the tag to `digest`.

        Return 0 if the time is unknown. Return None if an operator has purged the tag since then, in which
        case the local image must not be used to resolve the tag.
        """


class BlobRouter(Protocol):
    """Finds the nodes that have a blob."""

    async def lookup(self, key: BlobKey) -> Holders:
        """Return the live peers that have a blob.

        Raises:
            NoHolderError: no peer has the blob, or all that do are being skipped as unreachable.
            OwnersUnreachableError: the blob's ring owners did not respond.
        """

    def peer(self, name: str) -> Peer | None:
        """Return a live member by name."""

    def report_holder(self, name: str, *, is_reachable: bool) -> None:
        """Record that a peer has sent bytes, or that it has not responded and must be skipped for a while."""


type KeyOf = Callable[[str, Digest], BlobKey]
"""A callback that returns the key under which a `registry/repository` finds a blob."""


class Repositories(Protocol):
    """Knows which blobs belong to which `registry/repository`. Implemented by `NodeRepositories`."""

    def key_of(self, repository: str, digest: Digest) -> BlobKey:
        """Return the key under which a request from this repository finds a blob on peers."""

    def has_provenance(self, repository: str, digest: Digest) -> bool:
        """Return whether this node knows that a blob belongs to a repository."""

    def expect(self, repository: str, digest: Digest, *, is_manifest: bool, is_keyless: bool = False) -> None:
        """Record that the store's client is about to download a blob from this repository.

        A keyless one may only pose as that client. So if it names another repository for an expected blob,
        neither repository gets the provenance before an image's pull has ended.
        """

    def received(self, repository: str, digest: Digest) -> None:
        """Record that the mirror itself has got a verified blob from a peer, under this repository's key."""

    async def check_copy(self, image: Image, listed: Iterable[Digest]) -> None:
        """Look for the provenance that a copy lacks, because it has found blobs on this node's disk.

        Call this before the copy is recorded. `listed` is all that its manifests list.

        Raises:
            OwnersUnreachableError: a blob's ring owners did not respond.
        """


class Router(TagRouter, BlobRouter, Protocol):
    """Implemented by `Lookup`."""


class Facts(Protocol):
    """A cluster-wide key-value store for image and registry metadata. Implemented by `FactTable`."""

    def own(self, key: FactKey) -> Fact | None:
        """Return the value that this node has published under `key`, if any."""

    def known(self, key: FactKey) -> Fact | None:
        """Return this node's value for `key`, or its copy of another node's if that has a higher version."""

    def shared(self, topic: str) -> Sequence[tuple[FactKey, Fact]]:
        """Return the shared facts that this node knows about a topic, lowest version first."""

    def publish(self, key: FactKey, fact: Fact) -> None:
        """Publish this node's value for `key` to the cluster.

        If the key refers to a tag that an operator has purged, a value older than the purge is discarded.
        """

    def withdraw(self, key: FactKey) -> None:
        """Stop publishing this node's value for `key`, if there is one."""

    async def lookup(self, key: FactKey) -> Fact | None:
        """Return the value with the highest version that a live node publishes under `key`.

        If no other member responds, return the value that this node knows, if any.
        """

    def hold(self, topic: str) -> None:
        """Keep all facts about a topic, and copy those of other nodes, until a matching `release`."""

    def release(self, topic: str) -> None:
        """Undo one `hold`. Once a topic has no holds, its facts may be evicted to make room for others."""

    def release_restored(self) -> None:
        """Release the topics that were loaded from the state file, so that their facts can be evicted.

        These topics are held at startup, because the node does not yet know which images it has. Before you
        call this, call `hold` for the topics of each image in the store, or that image may lose its facts.
        """
