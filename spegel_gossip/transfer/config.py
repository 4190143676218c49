"""Timeouts and limits for transfers between nodes."""

from __future__ import annotations

from dataclasses import dataclass

from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.transfer import MAX_BACKGROUND_PAUSE


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferConfig:
    """Settings of the transfers between nodes."""

    first_byte_timeout: float = 1.5
    """Seconds to connect to a peer and receive the first byte.

    The timeout is halved after each peer that times out, so several unreachable peers delay a request by only
    about twice this value.
    """

    stall_timeout: float = 2.0
    """Seconds without data from a peer that has the whole blob, after which the next peer is tried."""

    search_timeout: float = 20.0
    """Seconds to search for a peer that sends a blob, before containerd must retry or use the registry.

    This is well below containerd's own timeout (1 to 5 minutes; none in 1.6).
    """

    slow_timeout: float = 10.0
    """Seconds that a download may stay slower than `min_rate` before it is aborted.

    The download is aborted even if no other peer has the blob. This value is also the timeout for retrying a
    peer that was busy.
    """

    slow_fraction: float = 0.125
    """A peer counts as slow if its rate is below this fraction of the median rate of recent transfers.

    If a peer stays slow for `slow_timeout` seconds, another peer is tried.
    """

    min_rate: int = 16 << 10
    """The minimum acceptable download rate from a peer, in bytes per second.

    Another peer is tried once a download has taken `stall_timeout` seconds longer than it would at this rate.
    """

    max_sources: int = 5
    """The maximum number of peers tried per request before containerd must retry or use the registry."""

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

    If `upload_rate` is set, concurrent uploads are limited so that each gets at least this rate. The default
    is four times `min_rate`, so that peers do not mistake a throttled upload for a stall.
    """

    is_background: bool = False
    """Whether downloads have low priority, so that peers may delay them while serving image pulls."""

    @property
    def upload_concurrency(self) -> int:
        """The maximum number of concurrent uploads, reduced so that each can get `min_upload_rate`."""
        if self.upload_rate is None:
            return self.max_uploads
        return min(self.max_uploads, self.upload_rate // self.min_upload_rate)

    def __post_init__(self) -> None:
        for name in ("first_byte_timeout", "stall_timeout", "search_timeout", "slow_timeout"):
            if getattr(self, name) <= 0:
                raise ConfigError(f"{name} must be > 0 seconds, got {getattr(self, name)}")
        if self.min_upload_rate < 1:
            raise ConfigError(f"min_upload_rate must be at least 1 byte/s, got {self.min_upload_rate}")
        if self.upload_rate is not None and self.upload_rate < self.min_upload_rate:
            raise ConfigError(
                f"an upload limit of {self.upload_rate} bytes per second is so low that peers would "
                f"time out: set at least {self.min_upload_rate >> 10}KiB"
            )
        if not 0 <= self.slow_fraction < 1:
            raise ConfigError(f"slow_fraction must be in [0, 1), got {self.slow_fraction}")
        if self.min_rate < 0:
            raise ConfigError(f"min_rate must not be negative, got {self.min_rate}")
        for name in ("max_sources", "max_uploads", "max_partial_uploads"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, got {getattr(self, name)}")


BACKGROUND_CONFIG = TransferConfig(
    is_background=True, first_byte_timeout=3 * MAX_BACKGROUND_PAUSE, search_timeout=6 * MAX_BACKGROUND_PAUSE
)
"""Settings for low-priority transfers.

A peer may delay such transfers while it serves image pulls. The timeouts allow for two such delays in a row.
"""
