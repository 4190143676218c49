"""The connection to containerd that a node's tasks share. It runs blocking calls in worker threads."""

from collections.abc import Callable

import trio

from spegel_gossip.interfaces.content import ContentStoreUnavailableError
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.service import ContainerdService, keep_grpc_running
from spegel_gossip.stores.containerd.socket_diagnosis import diagnose_socket
from spegel_gossip.util.resources import run_in_thread

MAX_CALLS = 8
"""The maximum number of concurrent gRPC calls. Calls are short, so more threads would not help."""


class ContainerdLink:
    """The shared async connection to containerd, which `ContainerdWatcher` opens and closes."""

    def __init__(self, config: ContainerdConfig) -> None:
        self.config = config
        self._limiter = trio.CapacityLimiter(MAX_CALLS)
        self._service: ContainerdService | None = None
        self._reason = f"not yet connected to containerd at {config.address}"
        self.connected = trio.Event()
        """Set when the next connection to containerd is established, and then replaced with a new event."""

        self.version = ""
        """The version that containerd reported on the most recent connection."""

    @property
    def is_up(self) -> bool:
        return self._service is not None

    async def connect(self) -> None:
        """Connect, and check that containerd responds.

        Raises:
            ContentStoreUnavailableError: the connection failed.
        """
        if self.config.open_channel is None:
            # Do this even if containerd is down, because it may come up during a shortage.
            keep_grpc_running(self.config.address)
        reason = diagnose_socket(self.config.address)
        if reason is not None:
            raise ContentStoreUnavailableError(reason.summary, remedy=reason.remedy)
        service = ContainerdService(self.config)
        try:
            self.version = await self.run(service.version)
        except BaseException:
            service.close()
            raise
        self._service = service
        self.connected.set()
        self.connected = trio.Event()

    def close(self, reason: str) -> None:
        """Close the connection. Later calls fail with `reason`."""
        self._reason = reason
        if self._service is not None:
            self._service.close()
            self._service = None

    async def call[T](self, function: Callable[[ContainerdService], T]) -> T:
        """Call containerd in a worker thread.

        Raises:
            ContentStoreUnavailableError: there is no connection, or it failed.
        """
        if self._service is None:
            raise ContentStoreUnavailableError(self._reason)
        return await self.run(function, self._service)

    async def run[T](self, function: Callable[..., T], *args: object) -> T:
        """Run a blocking function in a worker thread. The number of threads is limited.

        If the calling task is cancelled, it stops waiting at once. The thread keeps running until the
        function returns or times out.

        Raises:
            ContentStoreUnavailableError: the disk failed, or the process ran out of file descriptors.
        """
        try:
            return await run_in_thread(function, *args, limiter=self._limiter, abandon_on_cancel=True)
        except OSError as exc:
            raise ContentStoreUnavailableError(
                f"containerd's content cannot be read ({exc})", remedy="check the disk"
            ) from exc
