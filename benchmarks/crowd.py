"""Stub members in one process, which make a real node believe that it is in a large cluster.

Each stub has its own name, port and keys. The stubs acknowledge pings and advertisements, and respond to
push-pulls. They ping the real node once per second, which is the rate in a cluster of any size.
"""

import argparse
import random
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import DatagramKind, Datagrams, Sender
from spegel_gossip.net.wire.keyring import Keyring, load_keyring
from spegel_gossip.net.wire.server import PeerExchange, PeerRequest, PeerServer
from spegel_gossip.net.wire.sockets import open_peer_sockets
from spegel_gossip.routing.directory import codec as directory_codec
from spegel_gossip.routing.directory.messages import Advertise, Receipt, ReceiptStatus
from spegel_gossip.swim import codec
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.claims import Claim
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.engine import Swim
from spegel_gossip.swim.exchange_codec import encode_push_pull
from spegel_gossip.swim.member import MemberRecord, MemberState
from spegel_gossip.swim.messages import Ack, BucketClaims, Ping

HOST = "127.0.0.1"
BOOT_AGE_MS = 60_000


class Crowd:
    """The stub members, which share one member table."""

    def __init__(self, count: int, keyring: Keyring, cluster: str, boot: int) -> None:
        self.boot = boot
        self.records: list[MemberRecord] = []
        self._sockets = [open_peer_sockets(HOST, 0) for _ in range(count)]
        self._endpoints: list[Datagrams] = []
        self._servers: list[PeerServer] = []
        for number, sockets in enumerate(self._sockets):
            record = MemberRecord(f"crowd-{number:04d}", boot, (Address(HOST, sockets.port),))
            credentials = Credentials(record.name, boot, cluster, keyring)
            endpoint = Datagrams(sockets.udp, credentials)
            endpoint.handle(DatagramKind.GOSSIP, partial(self._gossip, endpoint))
            endpoint.handle(DatagramKind.DIRECTORY, partial(self._directory, endpoint))
            server = PeerServer(sockets.tcp, credentials, clock=time.time)
            server.route("/gossip/push-pull", self._push_pull)
            server.route("/gossip/ping", self._ping)
            self.records.append(record)
            self._endpoints.append(endpoint)
            self._servers.append(server)
        self._table = Swim(self.records[0], SwimConfig(), random.Random(1))
        others = tuple(Claim(record, boot, MemberState.ALIVE) for record in self.records[1:])
        self._table.answer_push_pull(encode_push_pull(BucketClaims("crowd", 0, (), others)), "crowd", 0.0)

    async def run(self, on_ready: Callable[[int], None]) -> None:
        """Serve until cancelled. Calls `on_ready` with the port of a seed."""
        async with trio.open_nursery() as nursery:
            for endpoint, server in zip(self._endpoints, self._servers, strict=True):
                nursery.start_soon(endpoint.run)
                nursery.start_soon(server.run)
            on_ready(self._sockets[0].port)
            rng = random.Random(1)
            while True:
                await trio.sleep(1.0)
                endpoint = rng.choice(self._endpoints)
                for member in self._table.members():
                    if not member.name.startswith("crowd-"):
                        ping = codec.encode(Ping(1, self.boot))
                        target = member.record
                        endpoint.send(DatagramKind.GOSSIP, ping, to=target.addresses[0], target=target.name)

    def _gossip(self, endpoint: Datagrams, body: bytes, sender: Sender) -> None:
        for message in codec.decode_datagram_untrusted(body):
            if isinstance(message, Ping):
                ack = codec.encode(Ack(message.seq, self.boot))
                endpoint.send(DatagramKind.GOSSIP, ack, to=sender.address, target=sender.name)

    def _directory(self, endpoint: Datagrams, body: bytes, sender: Sender) -> None:
        message = directory_codec.decode_untrusted(body)
        if isinstance(message, Advertise):
            ack = directory_codec.encode(Receipt(message.id, ReceiptStatus.OK))
            endpoint.send(DatagramKind.DIRECTORY, ack, to=sender.address, target=sender.name)

    async def _push_pull(self, request: PeerRequest, exchange: PeerExchange) -> None:
        body = self._table.answer_push_pull(request.body, request.sender, trio.current_time())
        await exchange.respond(200, body=body, sealed=True)

    async def _ping(self, _request: PeerRequest, exchange: PeerExchange) -> None:
        await exchange.respond(200, sealed=True)


def main() -> None:
    """Write a seed's port to a file, and run the stub members until killed."""
    parser = argparse.ArgumentParser(prog="benchmarks/crowd.py", description=__doc__)
    parser.add_argument("--members", type=int, default=999)
    parser.add_argument("--key-file", type=Path, required=True)
    parser.add_argument("--cluster", default="spegel-gossip")
    parser.add_argument("--port-file", type=Path, required=True)
    given = parser.parse_args()

    def on_ready(port: int) -> None:
        given.port_file.with_suffix(".new").write_text(str(port))
        given.port_file.with_suffix(".new").rename(given.port_file)

    boot = round(time.time() * 1000) - BOOT_AGE_MS
    crowd = Crowd(given.members, load_keyring(given.key_file), given.cluster, boot)
    trio.run(crowd.run, on_ready)


if __name__ == "__main__":
    main()
