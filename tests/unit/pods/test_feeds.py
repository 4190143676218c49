"""The download of a blob for a build that cannot turn to the registry by itself."""

from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.interfaces.content import ContentStoreError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.response import WireError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pods.feeds import MAX_FEEDS, RATE_LIMIT_PAUSES, Feeds
from spegel_gossip.pods.sources import Part, PeerSource
from spegel_gossip.transfer.requests import BACKGROUND_HEADER

BLOB = b"a layer"
PART = Part(Reference("registry.test", "team/app", "v1", None), Digest.of(BLOB))


class Node:
    """Each of its holders fails. The registry responds with `statuses` first, and then sends the blob."""

    def __init__(self, nursery, *, statuses=(), holders=()):
        self.statuses, self.holders = list(statuses), holders
        self.registry_requests, self.peer_headers = 0, []
        self.peers = SimpleNamespace(
            client=self, stretched=float, config=SimpleNamespace(first_byte_timeout=1)
        )
        self.feeds = Feeds(self, self, nursery, reject=None)

    def read(self):
        return self.feeds.open(PART, start=0, size=len(BLOB)).read(len(BLOB))

    async def in_order(self, _part):
        for name in self.holders:
            yield PeerSource(Peer(name, "", ()))
        yield None

    async def open(self, peer, _method, _path, *, headers, **_):
        self.peer_headers.append(headers)
        raise WireError(peer.name, "the peer has closed the connection")

    def failed(self, _source, _failure):
        pass

    async def download_blob(self, _name, *, write, **_):
        self.registry_requests += 1
        await trio.sleep(1)
        if (status := self.statuses.pop(0) if self.statuses else 200) == 200:
            await write(BLOB)
        return SimpleNamespace(status=status, detail=f"HTTP {status}")


async def test_a_download_outlasts_a_short_rate_limit(nursery, autojump_clock):
    node = Node(nursery, statuses=[429] * len(RATE_LIMIT_PAUSES))

    assert await node.read() == BLOB


@pytest.mark.parametrize(("status", "requests"), [(429, 1 + len(RATE_LIMIT_PAUSES)), (503, 1)])
async def test_a_lasting_failure_ends_with_the_registrys_error(nursery, autojump_clock, status, requests):
    node = Node(nursery, statuses=[status] * 10)

    with pytest.raises(ContentStoreError, match=f"HTTP {status}"):
        await node.read()
    assert node.registry_requests == requests


async def test_a_download_beyond_the_limit_waits_for_its_turn(nursery, autojump_clock):
    node = Node(nursery)
    reads = [node.read() for _ in range(MAX_FEEDS + 1)]

    await trio.sleep(0.5)

    assert node.registry_requests == MAX_FEEDS
    assert [await one for one in reads] == [BLOB] * (MAX_FEEDS + 1)


async def test_a_holder_is_asked_to_keep_its_upload_slots_for_pulls(nursery, autojump_clock):
    node = Node(nursery, holders=["b"])

    assert await node.read() == BLOB
    assert node.peer_headers == [{BACKGROUND_HEADER: "1"}]
