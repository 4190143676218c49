"""Makes a mirror behave as 0.10.0 does towards followers and begun pulls. It must not warm images itself."""

from dataclasses import replace
from functools import partial

import trio

from spegel_gossip.interfaces.messages import tag_of
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.transfer.requests import BACKGROUND_HEADER, BLOBS_PATH, MANIFESTS_PATH, PIECES_PATH

FOLLOWER_REPORT = 45
BEGUN_PATH = "/warming/begun"
BACKGROUND_PAUSE = 5


def imitate_old_release(parts):
    """Call this between a node's assembly and its start."""
    server, client = parts.peer_server, parts.peer_client
    route, call, uploads = server.route, client.call, _Uploads()

    def receive(body, sender):
        return None if tag_of(body) == FOLLOWER_REPORT else parts.swarm.receive(body, sender)

    def route_known_paths(path, handler, **options):
        if path != BEGUN_PATH:
            route(path, handler, **options)

    async def call_known_paths(peer, method, path, **options):
        if path == BEGUN_PATH:
            raise WireError(peer.name, "0.10.0 announces no begun pulls")
        return await call(peer, method, path, **options)

    parts.lookup.carry_swarm(receive)
    server.route, client.call = route_known_paths, call_known_paths
    for path in (BLOBS_PATH, MANIFESTS_PATH, PIECES_PATH):
        route(path, partial(uploads.serve, server._routes.pop(path)[0]))


class _Uploads:
    """A background request waits briefly for the others to end, and then counts as a pull's."""

    def __init__(self):
        self._active, self._idle = 0, trio.lowlevel.ParkingLot()

    async def serve(self, handler, request, exchange):
        headers = dict(request.headers)
        if headers.pop(BACKGROUND_HEADER.lower(), None):
            with trio.move_on_after(BACKGROUND_PAUSE):
                while self._active:
                    await self._idle.park()
            return await handler(replace(request, headers=headers), exchange)
        self._active += 1
        try:
            return await handler(request, exchange)
        finally:
            self._active -= 1
            self._idle.unpark_all()
