"""Errors for invalid digests, references, manifests and ranges. Quoted input is truncated for logging."""

from spegel_gossip.errors import SpegelGossipError


class InvalidDigestError(SpegelGossipError, ValueError):
    """A string is not a valid sha256 or sha512 digest."""

    def __init__(self, text: str) -> None:
        self.text = text[:200]
        super().__init__(f"not a sha256 or sha512 digest: {self.text!r}")


class InvalidReferenceError(SpegelGossipError, ValueError):
    """A string is not a valid image reference, repository or tag."""

    def __init__(self, text: str, reason: str) -> None:
        self.text = text[:300]
        self.reason = reason
        super().__init__(f"not an image reference: {self.text!r}: {reason}")


class UnknownEndpointError(SpegelGossipError, ValueError):
    """The request path does not match any endpoint that the mirror serves (HTTP 404)."""

    def __init__(self, path: str) -> None:
        self.path = path[:300]
        super().__init__(f"nothing is served at {self.path!r}")


class InvalidTagError(InvalidReferenceError):
    """An image reference has a valid repository but an invalid tag."""


class InvalidManifestError(SpegelGossipError, ValueError):
    """A manifest is malformed or exceeds a limit."""


class InvalidRangeError(SpegelGossipError, ValueError):
    """The requested byte range lies outside the blob (HTTP 416)."""

    def __init__(self, text: str, size: int) -> None:
        self.text = text[:200]
        self.size = size
        super().__init__(f"range {self.text!r} lies outside a blob of {size} bytes")
