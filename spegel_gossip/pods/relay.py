"""Serves the manifests and blobs that this node has claimed to the other nodes, even while they arrive."""

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.declines import NotAManifestError
from spegel_gossip.interfaces.keys import RepositoryBlob
from spegel_gossip.net.streaming.delivery import Throttle
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidRangeError
from spegel_gossip.oci.range import ByteRange, parse_range
from spegel_gossip.pods.bases import Bases
from spegel_gossip.pods.feeds import ARRIVING_BLOBS_PATH
from spegel_gossip.pods.manifests import ARRIVING_MANIFESTS_PATH, PodManifests


class ClaimServer:
    def __init__(
        self, server: PeerServer, manifests: PodManifests, bases: Bases, pump: Pump, throttle: Throttle | None
    ) -> None:
        self._manifests = manifests
        self._bases = bases
        self._pump = pump
        self._throttle = throttle
        server.route(ARRIVING_MANIFESTS_PATH, self._serve_manifest, method="GET")
        server.route(ARRIVING_BLOBS_PATH, self._serve_blob, method="GET")

    async def _serve_manifest(self, request: PeerRequest, exchange: PeerExchange) -> None:
        try:
            manifest = await self._manifests.on_this_node(_key_of(request, ARRIVING_MANIFESTS_PATH))
        except NotAManifestError:
            manifest = None
        if manifest is None:
            await exchange.respond(404)
        else:
            await exchange.respond(200, body=manifest.content)

    async def _serve_blob(self, request: PeerRequest, exchange: PeerExchange) -> None:
        key = _key_of(request, ARRIVING_BLOBS_PATH)
        source = await self._bases.open_stored(key) or self._bases.open_arriving(key)
        if source is None:
            await exchange.respond(404)
            return
        try:
            part = parse_range(request.headers.get("range"), source.size)
        except InvalidRangeError:
            await source.aclose()
            await exchange.respond(404)
            return
        headers = {} if part is None else {"Content-Range": part.content_range(source.size)}
        status, body = (200, ByteRange(0, source.size)) if part is None else (206, part)
        await self._pump.respond(exchange, status, headers, source, body, throttle=self._throttle)


def _key_of(request: PeerRequest, prefix: str) -> RepositoryBlob:
    repository, _, text = request.path.removeprefix(prefix).rpartition("/")
    if (digest := Digest.parse_or_none(text)) is None:
        raise DecodeError("the path does not end with a digest")
    return RepositoryBlob(repository, digest)
