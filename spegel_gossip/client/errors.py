"""Errors of the registry client, and the mapping from HTTP statuses to them."""

from collections.abc import Sequence
from email.utils import parsedate_to_datetime
from http import HTTPStatus

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.net.error_bodies import registry_reason
from spegel_gossip.oci.digest import Digest


class ClientError(SpegelGossipError):
    """A registry operation failed. The message tells the user what to do."""


class TransientError(ClientError):
    """A temporary failure that is worth retrying."""

    def __init__(
        self,
        message: str,
        *,
        retry_after: float | None = None,
        is_unreachable: bool = False,
    ) -> None:
        self.retry_after = retry_after
        """Seconds that the registry asked the client to wait."""
        self.is_unreachable = is_unreachable
        """Whether there was no connection or no response, so that retries are likely to be slow."""
        super().__init__(message)


class NotThereError(ClientError):
    """The registry does not have the requested content."""


class DeniedError(ClientError):
    """The registry requires credentials, or rejected the ones sent."""


class RegistryProtocolError(ClientError):
    """A request failed permanently, for example with an invalid response, a TLS error or an unknown host."""


class WrongBytesError(ClientError):
    """Downloaded content does not match its digest."""

    def __init__(self, digest: Digest, source: str) -> None:
        self.digest = digest
        self.source = source
        super().__init__(
            f"content from {source} does not match {digest} and was discarded: try another mirror or "
            "contact the registry's operator"
        )


class NoSuchPlatformError(ClientError):
    """The image is not available for the requested platform."""

    def __init__(self, image: str, wanted: str, offered: Sequence[str]) -> None:
        self.offered = tuple(offered)
        listed = ", ".join(self.offered) or "none"
        super().__init__(
            f"{image} is not available for {wanted}: set --platform to one of {listed}, or use "
            "--all-platforms"
        )


class IncompleteImageError(ClientError):
    """The image to push is incomplete or corrupt in the local store, or has an unexpected digest."""


class CredentialsError(ClientError):
    """Credentials are configured but cannot be read."""


_TRANSIENT = frozenset({408, 425, 500, 502, 503, 504})
_MAX_DELAY_DIGITS = 9


def error_of(
    status: int, *, what: str, host: str, body: bytes = b"", retry_after: str | None = None, now: float
) -> ClientError:
    """Convert an HTTP error response to an exception.

    `what` describes the request, as in "manifest v1 of team/app". A date in `retry_after` is compared with
    `now`, in Unix seconds.
    """
    reason = registry_reason(body)
    quoted = f' ("{reason}")' if reason else ""
    delay = parse_retry_after(retry_after, now)
    when = "later" if delay is None else f"in {delay:.0f} s"
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return TransientError(
            f"rate limited by {host}{quoted}: try again {when}, or log in for a higher limit",
            retry_after=delay,
        )
    if status in _TRANSIENT:
        return TransientError(
            f"{host} returned {status} for {what}{quoted}: try again {when}",
            retry_after=delay,
        )
    if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        return DeniedError(
            f"{host} denied access to {what}{quoted}: check the image name, and log in with "
            f"`docker login {host}` or --username"
        )
    if status == HTTPStatus.NOT_FOUND:
        return NotThereError(f"{host} does not have {what}{quoted}: check the image name")
    return RegistryProtocolError(f"{host} returned {status} for {what}{quoted}")


def parse_retry_after(text: str | None, now: float) -> float | None:
    """Return a Retry-After header's delay in seconds, or None if it is absent or invalid."""
    if text is None:
        return None
    text = text.strip()
    if text.isascii() and text.isdigit():
        return float(text[:_MAX_DELAY_DIGITS])
    try:
        return max(0.0, parsedate_to_datetime(text).timestamp() - now)
    except ValueError, OverflowError:
        return None
