"""Minimal nodes for prefetch tests: real sockets, an in-memory store and a scripted puller."""

import time
from contextlib import ExitStack
from dataclasses import dataclass, field

import trio

from fakes.runtime import Runtime
from integration.net.wire.endpoints import make_keyring
from spegel_gossip.interfaces.pulling import PullFailedError
from spegel_gossip.interfaces.routing import Peer
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.prefetch.campaign import Campaigns
from spegel_gossip.replication.prefetch.jobs import Jobs
from spegel_gossip.replication.prefetch.messages import COPY_PATH, PULL_PATH
from spegel_gossip.swim.address import Address


@dataclass
class ScriptedPuller:
    """A `pulling.ImagePuller` that waits for `may_end`, and then succeeds or raises `failure`."""

    may_end: trio.Event = field(default_factory=trio.Event)
    failure: PullFailedError | None = None
    begun: list[str] = field(default_factory=list)
    cancelled: int = 0

    async def pull(self, image: Reference) -> None:
        self.begun.append(str(image))
        try:
            await self.may_end.wait()
        except trio.Cancelled:
            self.cancelled += 1
            raise
        if self.failure is not None:
            raise self.failure


ROOT = Digest.of(b"the image that a login gets")


@dataclass
class ScriptedPrivateImages:
    """Like `ScriptedPuller`, and records what each call was given."""

    puller: ScriptedPuller
    given: list[object] = field(default_factory=list)

    async def pull(self, image, logins):
        self.given += logins
        await self.puller.pull(image)
        return ROOT

    async def copy(self, _image, root, _progress):
        self.given.append(root)
        return ""


@dataclass
class PrefetchNode:
    name: str
    runtime: Runtime
    puller: ScriptedPuller
    jobs: Jobs
    peer: Peer
    client: PeerClient


class Nodes:
    """Starts test nodes that share a cluster key."""

    def __init__(self, nursery: trio.Nursery, stack: ExitStack) -> None:
        self._nursery = nursery
        self._stack = stack
        self._keyring = make_keyring()
        self.peers: dict[str, Peer] = {}

    async def start(self, name: str, *, is_old: bool = False) -> PrefetchNode:
        runtime, puller = Runtime(), ScriptedPuller()
        jobs = Jobs(
            puller,
            runtime.ledger,
            may_pull=lambda image: image.registry != "private.example.com",
            private=ScriptedPrivateImages(puller),
        )
        credentials = Credentials(name=name, boot=1, cluster="test", keyring=self._keyring)
        sockets = open_peer_sockets("127.0.0.1", 0)
        self._stack.callback(sockets.close)
        server = PeerServer(sockets.tcp, credentials, clock=time.time)
        server.route(PULL_PATH, jobs.serve)
        if not is_old:
            server.route(COPY_PATH, jobs.serve_copy)
        self._nursery.start_soon(jobs.run)
        await self._nursery.start(server.run)
        client = PeerClient(credentials, clock=time.time)
        self._stack.callback(client.close)
        peer = self.peers[name] = Peer(name, "", (Address("127.0.0.1", sockets.port),))
        return PrefetchNode(name, runtime, puller, jobs, peer, client)

    def campaigns(self, coordinator: PrefetchNode) -> Campaigns:
        campaigns = Campaigns(
            coordinator.jobs, coordinator.client, own_name=coordinator.name, peer=self.peers.get
        )
        self._nursery.start_soon(campaigns.run)
        return campaigns
