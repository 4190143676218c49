"""Timeouts, retry limits and concurrency of the registry client."""

from dataclasses import dataclass
from pathlib import Path

from spegel_gossip.errors import ConfigError

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientConfig:
    """The client's timeouts and limits, which protect it from a slow, failing or hostile registry."""

    blobs_at_once: int = 3
    """Maximum number of concurrent blob transfers. Docker and containerd have the same default."""

    attempts: int = 5
    """Number of consecutive attempts that may fail without progress before the client gives up."""

    attempts_to_connect: int = 3
    """Number of consecutive failed attempts after which the client gives up on an unreachable server.

    The default is low, so that a mistyped port fails quickly.
    """

    max_resumes: int = 100
    """Total failed attempts after which a blob transfer is abandoned, even if they made progress."""

    first_delay: float = 0.5
    """Seconds to wait before the first retry. The delay doubles with each further retry."""

    max_delay: float = 15.0
    """Maximum delay between attempts, in seconds."""

    max_retry_after: float = 60.0
    """The longest Retry-After delay to honour, in seconds. The command fails if a registry asks for more."""

    connect_timeout: float = 10.0
    """Seconds allowed to connect, including the TLS handshake."""

    stall_timeout: float = 30.0
    """Seconds that sending a request or reading a response body may stall before it times out."""

    stall_bytes: int = 10 * 1024
    """A transfer counts as stalled if fewer bytes than this arrive within `stall_timeout`."""

    step_timeout: float = 30.0
    """Seconds allowed for a token server to respond, or to read a small body such as a manifest."""

    store_timeout: float = 300.0
    """Seconds to wait for a registry's response headers, and then for the first byte of the body.

    Some registries copy an uploaded layer before responding, and a pull-through cache may fetch a whole layer
    before sending its first byte.
    """

    patient_for: float = 5.0
    """Seconds after which a slow operation shows the user a "still waiting" notice."""

    chunk_bytes: int = 16 * MIB
    """Size in bytes of each chunk of a chunked upload, unless the registry requires larger chunks."""

    ca_files: tuple[Path, ...] = ()
    """Additional certificate authorities, trusted for every server."""

    skip_verify: bool = False

    def __post_init__(self) -> None:
        if min(self.blobs_at_once, self.attempts, self.attempts_to_connect, self.chunk_bytes) < 1:
            raise ConfigError(
                "blobs_at_once, attempts, attempts_to_connect and chunk_bytes must be at least 1"
            )
