"""Timeouts and limits for transfers between nodes."""

from dataclasses import dataclass

from spegel_gossip.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferConfig:
    """Settings of the transfers between nodes."""

    first_byte_timeout: float = 1.5
    """Seconds to connect to a holder and receive the first byte."""

    stall_timeout: float = 2.0
    """Seconds without data from a peer that has the whole blob, after which the next peer is tried."""

    search_timeout: float = 20.0
    """Seconds that a request outside the swarm searches for a holder, or waits for a holder's check."""

    slow_timeout: float = 10.0
    """Seconds within which a stream must deliver `MIN_PIECE` bytes. Otherwise the next peer is tried."""

    max_sources: int = 5
    """The maximum number of peers tried per request outside the swarm."""

    max_uploads: int = 256
    """Maximum number of concurrent uploads. Further requests get a 503."""

    max_partial_uploads: int = 64
    """Maximum number of concurrent uploads of blobs that are still downloading.

    Further requests get a 503.
    """

    upload_rate: int | None = None
    """Total upload limit in bytes per second; None for no limit."""

    min_upload_rate: int = 64 << 10
    """The minimum bandwidth per upload, in bytes/s.

    If `upload_rate` is set, concurrent uploads are limited so that each gets at least this rate. Peers would
    otherwise mistake a throttled upload for a stall.
    """

    @property
    def upload_concurrency(self) -> int:
        """The maximum number of concurrent uploads, reduced so that each can get `min_upload_rate`."""
        if self.upload_rate is None:
            return self.max_uploads
        return min(self.max_uploads, self.upload_rate // self.min_upload_rate)

    def __post_init__(self) -> None:
        if self.upload_rate is not None and self.upload_rate < self.min_upload_rate:
            raise ConfigError(
                f"an upload limit of {self.upload_rate} bytes per second is so low that peers would "
                f"time out: set at least {self.min_upload_rate >> 10}KiB"
            )
