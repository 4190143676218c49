"""Members on loopback that serve prepared reports over the real, sealed peer protocol."""

import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass, field

import trio

from fakes.swim_values import make_detail
from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.cluster.collector import (
    CHECKUP_PATH,
    IMAGES_PATH,
    PULLER_PATH,
    STATUS_PATH,
    Collector,
)
from spegel_gossip.diagnostics.cluster.reports import PullerReport, ReportedImage, StatusReport
from spegel_gossip.diagnostics.cluster.view import ClusterView
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.membership.discovery.seeds import SeedLookup
from spegel_gossip.membership.gossip.roster import DiscoveryRoster
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.keyring import Keyring
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.introspection import MemberDetail
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

KEYRING = Keyring((bytes(range(32)),))


def held_image(number, tag="v1", *, platform="linux/amd64", is_complete=True) -> ReportedImage:
    platforms = (platform,) if is_complete else ()
    name = f"registry.example/team/app-{number}"
    return ReportedImage(
        name, tag, f"sha256:{number:064x}", 37_800_000, is_complete, platforms, gap="covered"
    )


@dataclass
class ReportingMember:
    name: str
    address: Address
    zone: str = ""
    version: str = "0.3.0"
    state: MemberState = MemberState.ALIVE
    state_age: float = 0.0
    status: bytes = encode(StatusReport())
    images: bytes | None = encode([])
    platform: str = "linux/amd64"
    """Empty for a member that serves an image layout."""

    requests: int = 0
    client: PeerClient = field(init=False)
    server: PeerServer = field(init=False)
    collector: Collector = field(init=False)

    async def report_status(self):
        self.requests += 1
        return self.status

    async def report_images(self):
        self.requests += 1
        return self.images

    async def report_puller(self):
        return encode(PullerReport(self.platform))

    def detail(self) -> MemberDetail:
        record = MemberRecord(
            name=self.name, boot=1, addresses=(self.address,), zone=self.zone, version=self.version
        )
        return make_detail(Member(record=record, state=self.state, incarnation=0), state_age=self.state_age)


class ReportingMembers:
    def __init__(self, nursery: trio.Nursery, stack: ExitStack) -> None:
        self._nursery = nursery
        self._stack = stack
        self.members: list[ReportingMember] = []
        self.seeds: list[Address] = []
        self.are_seeds_complete = True

    async def add(self, name, *, keyring=KEYRING, is_frozen=False, has_reports=True, **fields):
        """Start a member. A frozen one lets clients connect and never responds."""
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)
        member = ReportingMember(name, Address(*listener.getsockname()), **fields)
        credentials = Credentials(name=name, boot=1, cluster="test", keyring=keyring)
        client = PeerClient(credentials, clock=time.time)
        self._stack.callback(client.close)
        server = PeerServer(listener, credentials, clock=time.time)
        member.client, member.server = client, server
        sources = dict.fromkeys((STATUS_PATH, CHECKUP_PATH), member.report_status)
        sources |= {IMAGES_PATH: member.report_images, PULLER_PATH: member.report_puller}
        member.collector = Collector(name, client, server, sources if has_reports else {})
        if not is_frozen:
            await self._nursery.start(server.run)
        self.members.append(member)
        return member

    def view(self, **settings) -> ClusterView:
        """Return the first member's running view."""
        config = NodeConfig(node_name=self.members[0].name, plaintext=True, **settings)
        roster = DiscoveryRoster()

        async def find_seeds():
            if config.discovers_all_nodes:
                roster.update(self.seeds, [member.detail().member for member in self.members])
            return SeedLookup(self.seeds, is_complete=self.are_seeds_complete)

        view = ClusterView(
            config,
            self.members[0].collector,
            members=lambda: [member.detail() for member in self.members],
            find_seeds=find_seeds,
            is_removed=roster.is_removed,
        )
        self._nursery.start_soon(view.run)
        return view
