"""Closes the connections that httpcore leaves open when a TLS or SOCKS handshake is cancelled."""

from collections.abc import Mapping
from typing import Any, Final

import trio

_FAILED_HANDSHAKES: Final = ("start_tls.failed", "setup_socks5_connection.failed")


class HandshakeGuard:
    """Follows requests that are sent one at a time. `trace` is the value of httpcore's extension `trace`."""

    def __init__(self) -> None:
        self._stream: trio.abc.AsyncResource | None = None

    async def trace(self, event: str, info: Mapping[str, Any]) -> None:
        if event.endswith("connect_tcp.complete"):
            self._stream = info["return_value"]
        elif event.endswith(_FAILED_HANDSHAKES) and self._stream is not None:
            await trio.aclose_forcefully(self._stream)
