"""Asks the holders of a manifest whether they have its whole image.

The directory tracks single blobs, so it also lists a node whose pull has stopped after the manifest.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import trio

from spegel_gossip.diagnostics.cluster.collector import REPORT_TIMEOUT
from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.content import ContentStore, walk_local
from spegel_gossip.interfaces.messages import decode_untrusted, encode
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidDigestError, InvalidManifestError
from spegel_gossip.oci.manifest import Manifest
from spegel_gossip.oci.wholeness import wholeness

LACKS_PARTS_PATH: Final = "/report/lacks-parts"


class WholeImages:
    def __init__(
        self,
        own_name: str,
        store: ContentStore,
        client: PeerClient,
        server: PeerServer,
        other_members: Callable[[], Iterable[Peer]],
    ) -> None:
        self._own_name = own_name
        self._store = store
        self._client = client
        self._other_members = other_members
        server.route(LACKS_PARTS_PATH, self._serve, method="POST")

    async def lacking_parts(self, root: Digest, holders: Container[str]) -> set[str]:
        """Return the holders that say that they lack a part. Releases before 0.21.0 do not answer."""
        lacking = set()

        async def ask(peer: Peer) -> None:
            with suppress(WireError, DecodeError):
                response = await self._client.call(
                    peer, "POST", LACKS_PARTS_PATH, body=encode(str(root)), timeout=REPORT_TIMEOUT
                )
                if response.status == HTTPStatus.OK and decode_untrusted(response.body, bool, what="answer"):
                    lacking.add(peer.name)

        async with trio.open_nursery() as nursery:
            for peer in self._other_members():
                if peer.name in holders:
                    nursery.start_soon(ask, peer)
            if self._own_name in holders and await self._lacks_parts(root):
                lacking.add(self._own_name)
        return lacking

    async def _serve(self, request: PeerRequest, exchange: PeerExchange) -> None:
        try:
            root = Digest.parse(decode_untrusted(request.body, str, what="digest"))
        except InvalidDigestError as exc:
            raise DecodeError(str(exc)) from exc
        await exchange.respond(HTTPStatus.OK, body=encode(await self._lacks_parts(root)), sealed=True)

    async def _lacks_parts(self, root: Digest) -> bool:
        """A blob that is no manifest has no parts."""
        manifests = {visit.digest: visit.manifest for visit in await walk_local(self._store, root)}

        def read(digest: Digest) -> Manifest:
            if (manifest := manifests.get(digest)) is None:
                raise InvalidManifestError(f"{digest} is not a readable manifest")
            return manifest

        is_held = self._store.blobs().__contains__
        return manifests[root] is not None and not wholeness(root, is_held=is_held, manifest=read).is_whole
