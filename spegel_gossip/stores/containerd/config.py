"""containerd's location, and the timeouts for calls to it."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

lazy import grpc

from spegel_gossip.errors import ConfigError

type OpenChannel = Callable[[Path], grpc.Channel]

CONTENT_PLUGIN = "io.containerd.content.v1.content"
"""The name of the content store's directory under containerd's root."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerdConfig:
    """Connection settings for this node's containerd."""

    address: Path = Path("/run/containerd/containerd.sock")
    """The path of containerd's socket.

    A pod must mount the socket's directory, because containerd creates a new socket when it restarts.
    """

    namespace: str = "k8s.io"
    """The containerd namespace whose images are shared with peers. Kubernetes uses k8s.io."""

    root: Path = Path("/var/lib/containerd")
    """containerd's root directory. Blobs are read directly from the content store under it."""

    open_channel: OpenChannel | None = None
    """Opens a gRPC channel to `address` in place of grpcio, for a simulated containerd."""

    call_timeout: float = 5.0
    """Timeout in seconds for simple gRPC calls to containerd, which normally take 1 ms."""

    list_timeout: float = 30.0
    """Timeout in seconds for listings, garbage collection and reads over gRPC."""

    ping_interval: float = 30.0
    """Seconds between health checks of containerd.

    The checks are needed because a hung containerd does not close its connections. They are rare, because no
    pull waits for a check, and each check makes grpc's threads poll for several seconds.
    """

    reconcile_interval: float = 300.0
    """Seconds between full listings of containerd's content, which catch changes that produced no event."""

    min_retry_interval: float = 0.1
    """Initial reconnect delay in seconds. It doubles with each attempt."""

    max_retry_interval: float = 10.0
    """Maximum reconnect delay in seconds. Reconnection never gives up."""

    socket_poll_interval: float = 0.5
    """Maximum reconnect delay in seconds while containerd's socket is missing or refuses connections.

    The delay is short, because k3s pulls images soon after it has started containerd.
    """

    def __post_init__(self) -> None:
        if not self.address.is_absolute():
            raise ConfigError(
                f"--containerd-address {self.address} is a relative path: give the absolute path of "
                "containerd's socket"
            )
        if not self.root.is_absolute():
            raise ConfigError(
                f"--containerd-root {self.root} is a relative path: give the absolute path of "
                "containerd's root directory"
            )
        if not self.namespace or not all(c.isalnum() or c in "._-" for c in self.namespace):
            raise ConfigError(
                f"--containerd-namespace {self.namespace!r} is invalid: use letters, digits, '.', '_' and "
                "'-', as in k8s.io"
            )
