"""Shows a demo node's status page to a browser, which cannot connect to the page's Unix socket."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast

import trio

from spegel_gossip.admission.callers import ROOT
from spegel_gossip.net.callers import CallerLookup, SocketAddress, socket_owner


async def forward_page(host: str, path: Path, *, task_status: trio.TaskStatus[int]) -> None:
    """Forward a free port of `host` to the socket at `path`, for this user and root. Report the port."""
    listeners = await trio.open_tcp_listeners(0, host=host)
    own = (await CallerLookup.open()).own.uid
    task_status.started(cast("SocketAddress", listeners[0].socket.getsockname())[1])
    await trio.serve_listeners(partial(_forward, path, own), listeners)


async def _forward(path: Path, own: int | None, browser: trio.SocketStream) -> None:
    try:
        ends = browser.socket.getpeername(), browser.socket.getsockname()
        if own is not None and socket_owner(*ends) not in {ROOT, own}:
            return
        page = await trio.open_unix_socket(path)
    except OSError:
        return  # The browser has gone, or the node has been killed.
    async with page, trio.open_nursery() as nursery:
        nursery.start_soon(_copy, browser, page, nursery.cancel_scope)
        nursery.start_soon(_copy, page, browser, nursery.cancel_scope)


async def _copy(source: trio.SocketStream, target: trio.SocketStream, both: trio.CancelScope) -> None:
    with suppress(trio.BrokenResourceError):
        async for piece in source:
            await target.send_all(piece)
    both.cancel()
