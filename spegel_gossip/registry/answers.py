"""Answers to containerd as values: decided in one place, sent in another.

Failures are answers too, by the only table of it, with the specification's error body. The message says
what happened and what the reader should do next. To containerd 404 is the one polite "no": it goes on to
the registry itself. 408 and 429 it would repeat here, so they are never sent. A content store that fails
is not in the table: other nodes are asked then, and theirs is the answer.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Self
from urllib.parse import quote

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import (
    InvalidDigestError,
    InvalidRangeError,
    InvalidReferenceError,
    InvalidTagError,
    UnknownEndpointError,
)
from spegel_gossip.oci.range import ByteRange, unsatisfied_content_range
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.registry.rules import FilteredError, OutOfScopeError
from spegel_gossip.routing.interface import AllHoldersFailedError, NoHolderError, OwnersUnreachableError
from spegel_gossip.stores.content import BlobReader
from spegel_gossip.transfer.interface import BlobStream

SOURCE_HEADER = "Spegel-Gossip-Source"
"""Who content came from: `LOCAL`, a member's name, or `PEER` where the name is not known."""

DECISION_HEADER = "Spegel-Gossip-Decision"
"""Why content came from there: `digest held here`, or for a tag its policy and the observation's age."""

LOCAL = "local"
PEER = "peer"


class Kind(Enum):
    """What was asked for, as metrics and error codes tell it apart."""

    MANIFEST = "manifest"
    BLOB = "blob"
    OTHER = "other"


class AnswerOutcome(Enum):
    """Where an answer came from, or why there is none."""

    LOCAL = "local"
    PEER = "peer"
    YIELDED = "yielded"
    """An answer without a byte: containerd asks again, and its slot is free meanwhile."""

    MISS = "miss"
    FILTERED = "filtered"
    ERROR = "error"


def content_headers(digest: Digest, media_type: str, length: int, *, source: str) -> dict[str, str]:
    """Return the headers that go with content of whatever kind.

    Args:
        digest: of the whole content; no ETag says it again, and nobody asks by one
        media_type: what it is sent as
        length: bytes in the body
        source: for `SOURCE_HEADER`; a member's name may hold what a header may not
    """
    return {
        "Content-Type": media_type,
        "Content-Length": str(length),
        "Docker-Content-Digest": str(digest),
        SOURCE_HEADER: quote(source),
    }


@dataclass(frozen=True, slots=True)
class BlobBody:
    """Bytes of an open blob; whoever sends the answer closes them."""

    source: BlobReader | BlobStream
    part: ByteRange


@dataclass(frozen=True, slots=True)
class RegistryAnswer:
    """What goes out, and how it is counted."""

    kind: Kind
    status: int
    headers: Mapping[str, str]
    body: bytes | BlobBody
    outcome: AnswerOutcome

    reason: str = ""
    """The reason phrase: the only text of a response to `HEAD` that containerd quotes in its error."""

    def because(self, decision: str) -> Self:
        """Return the same answer with what was decided in its headers."""
        return replace(self, headers={**self.headers, DECISION_HEADER: decision})


class TagLeftToUpstreamError(SpegelGossipError):
    """The policy for this tag lets the cluster answer not at all, or not with what it knows."""

    def __init__(self, name: TagName, why: str) -> None:
        """Keep the tag, and by what it was judged."""
        self.name = name
        self.why = why
        super().__init__(f"--tag-policy leaves {name} to the registry: {why}")


class DeferredToRegistryError(SpegelGossipError):
    """The registry resolves this name."""

    def __init__(self, why: str, known: Digest | None = None) -> None:
        self.known = known
        """The digest that the cluster has for the name."""
        super().__init__(why)


class RegistryDownError(SpegelGossipError):
    def __init__(self, registry: str, detail: str) -> None:
        super().__init__(f"Registry outage: {registry} is unreachable ({detail}) and no node has this image")


class IncompleteImageError(SpegelGossipError):
    """A served index lacks the requested platform. podman would not retry after MANIFEST_UNKNOWN."""

    def __init__(self, name: Reference) -> None:
        super().__init__(f"no node holds all of {name}")


class ForeignManifestError(SpegelGossipError):
    def __init__(self, name: Reference) -> None:
        super().__init__(f"no node holds the manifest {name}")


class NotAManifestError(SpegelGossipError):
    """There is content of this digest, and it is not a manifest."""

    def __init__(self, digest: Digest) -> None:
        """Keep the digest."""
        self.digest = digest
        super().__init__(f"{digest} is not a manifest")


class NotHereError(NoHolderError):
    """A registry without a cluster behind it does not have what it was asked for."""

    def __str__(self) -> str:
        """Say so in the client's words: there are no nodes to speak of, nor other registries."""
        key = self.key
        name = f"{key.repository}:{key.tag}" if isinstance(key, TagName) else key
        return f"{name} is not in this registry"


class UnknownRepositoryError(SpegelGossipError):
    """A registry has no image of that name."""

    def __init__(self, repository: str) -> None:
        """Keep the name."""
        self.repository = repository
        super().__init__(f"there is no {repository} in this registry")


class InvalidPageError(SpegelGossipError):
    """A part of a list was asked for, of no length."""

    def __init__(self, count: str) -> None:
        """Keep what was given as one."""
        self.count = count
        super().__init__(f"n={count!r} is no number of tags")


class MethodNotAllowedError(SpegelGossipError):
    """Somebody wants to change something through a mirror."""

    def __init__(self, method: str) -> None:
        """Keep the method."""
        self.method = method
        super().__init__(f"{method} is not served here")


@dataclass(frozen=True, slots=True)
class ErrorAnswer:
    """How one class of failure is told."""

    status: int
    code: str
    """The specification's code; empty for the one that fits a manifest or a blob that is not here."""

    advice: str
    """What the reader should do next."""

    outcome: AnswerOutcome = AnswerOutcome.MISS


_UPSTREAM = "containerd will ask the registry itself"
_FIX_REQUEST = "correct the request"

_FILL_LAYOUT = "`spegel-gossip pull` puts images into its layout"

ANSWERS: tuple[tuple[type[Exception], ErrorAnswer], ...] = (
    (NotHereError, ErrorAnswer(404, "", _FILL_LAYOUT)),
    (UnknownRepositoryError, ErrorAnswer(404, "NAME_UNKNOWN", _FILL_LAYOUT)),
    (InvalidPageError, ErrorAnswer(400, "PAGINATION_NUMBER_INVALID", _FIX_REQUEST, AnswerOutcome.ERROR)),
    (NoHolderError, ErrorAnswer(404, "", _UPSTREAM)),
    (OwnersUnreachableError, ErrorAnswer(404, "", f"{_UPSTREAM}; look at `spegel-gossip members`")),
    (AllHoldersFailedError, ErrorAnswer(404, "", f"{_UPSTREAM}; `detail` says what each attempt met")),
    (NotAManifestError, ErrorAnswer(404, "MANIFEST_UNKNOWN", "ask for it as a blob")),
    (TagLeftToUpstreamError, ErrorAnswer(404, "MANIFEST_UNKNOWN", _UPSTREAM)),
    (DeferredToRegistryError, ErrorAnswer(404, "", _UPSTREAM)),
    (ForeignManifestError, ErrorAnswer(404, "", _UPSTREAM)),
    (RegistryDownError, ErrorAnswer(503, "UNAVAILABLE", "check the registry, or import the image on a node")),
    (
        IncompleteImageError,
        ErrorAnswer(404, "MANIFEST_BLOB_UNKNOWN", "retry the pull, which then uses the registry"),
    ),
    (InvalidTagError, ErrorAnswer(404, "MANIFEST_UNKNOWN", _FIX_REQUEST, AnswerOutcome.ERROR)),
    (OutOfScopeError, ErrorAnswer(404, "", _UPSTREAM, AnswerOutcome.FILTERED)),
    (FilteredError, ErrorAnswer(404, "NAME_UNKNOWN", _UPSTREAM, AnswerOutcome.FILTERED)),
    (InvalidRangeError, ErrorAnswer(416, "RANGE_INVALID", "ask for bytes that it has", AnswerOutcome.ERROR)),
    (InvalidDigestError, ErrorAnswer(400, "DIGEST_INVALID", _FIX_REQUEST, AnswerOutcome.ERROR)),
    (InvalidReferenceError, ErrorAnswer(400, "NAME_INVALID", _FIX_REQUEST, AnswerOutcome.ERROR)),
    (
        UnknownEndpointError,
        ErrorAnswer(
            404,
            "UNSUPPORTED",
            "a mirror has manifests and blobs; ask the registry for the rest",
            AnswerOutcome.ERROR,
        ),
    ),
    (
        MethodNotAllowedError,
        ErrorAnswer(405, "UNSUPPORTED", "send it to the registry itself", AnswerOutcome.ERROR),
    ),
    (Exception, ErrorAnswer(500, "UNKNOWN", "see this node's log and report it", AnswerOutcome.ERROR)),
)
"""First match wins; what comes to the last one is a bug."""

_UNKNOWN_CODES = {Kind.MANIFEST: "MANIFEST_UNKNOWN", Kind.BLOB: "BLOB_UNKNOWN", Kind.OTHER: "UNSUPPORTED"}


def answer_failure(failure: Exception, kind: Kind) -> RegistryAnswer:
    """Return how a failure is told to the client; 500 for one that nobody foresaw, without its text."""
    answer = next(answer for failure_type, answer in ANSWERS if isinstance(failure, failure_type))
    what = "the mirror failed" if answer.status == 500 else failure
    headers = {"Content-Type": "application/json"}
    error: dict[str, object] = {
        "code": answer.code or _UNKNOWN_CODES[kind],
        "message": f"{what}; {answer.advice}",
    }
    if isinstance(failure, AllHoldersFailedError):
        error["detail"] = list(failure.attempts)
    elif isinstance(failure, InvalidRangeError):
        headers |= {"Accept-Ranges": "bytes", "Content-Range": unsatisfied_content_range(failure.size)}
    elif isinstance(failure, MethodNotAllowedError):
        headers["Allow"] = "GET, HEAD"
    body = json.dumps({"errors": [error]}).encode()
    reason = quote(str(failure), safe=" :()[]") if isinstance(failure, RegistryDownError) else ""
    return RegistryAnswer(kind, answer.status, headers, body, answer.outcome, reason)
