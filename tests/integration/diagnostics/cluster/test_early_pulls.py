"""Which images count as pulled before the mirror ran. The mirror starts at time 0."""

from dataclasses import replace

import pytest
import trio

from fakes.runtime import Runtime, digest_of
from fakes.swim_values import make_detail
from lab.images import derived_images, image
from spegel_gossip.diagnostics.cluster.early_pulls import NEW_NODE_AGE, REPORT_TTL, EarlyPulls
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.ledger.downloads import SourceKind
from spegel_gossip.oci.reference import Reference
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.member import Member, MemberRecord, MemberState

BASE, APP = derived_images(1, shared_layers=[50_000], own_layers=[20_000])


class NewNode(Runtime):
    def __init__(self, nursery, *, booted_at=-60, peer_started_at=-9000, skew=0):
        super().__init__()
        record = MemberRecord("peer", (peer_started_at + skew) * 1000, (Address("10.0.0.1", 1),))
        peer = replace(make_detail(Member(record, MemberState.ALIVE, 0)), clock_offset=skew)
        self._times = {}
        self.early = EarlyPulls(
            ledger=self.ledger,
            store=self.store,
            booted_at=booted_at,
            stored_at=self._stored_at,
            is_pulled=self._is_pulled,
            members=lambda: [peer],
            wall_clock=trio.current_time,
        )
        nursery.start_soon(self.early.run)

    async def _stored_at(self, digest):
        return self._times[digest]

    async def has(self, artifact, *, since, **flags):
        """Store an image under two names, and without its layers, as a containerd that discards them does."""
        root = digest_of(artifact.root)
        self._times[root] = since
        for blob in (artifact.root, artifact.blobs[0]):
            await self.add(blob)
        for name in ("r.lab/app:v1", f"r.lab/app@{root}"):
            await self.early.on_content(ImageChanged(Reference.parse(name), root, 0, **flags))

    async def counted(self):
        await trio.sleep(10)
        assert self.ledger.downloads.totals[SourceKind.UPSTREAM] == self.early.recent_bytes()
        return self.early.recent_bytes()


def size(artifact, *, without=()):
    return sum(blob.size for blob in artifact.blobs if blob not in without)


async def test_baked_imported_and_later_images_do_not_count(autojump_clock, nursery):
    node = NewNode(nursery)
    await node.has(APP, since=-20)
    await node.has(BASE, since=-5000)
    await node.has(image(2), since=-50, is_imported=True)
    await node.has(image(3), since=1)

    assert await node.counted() == size(APP, without=BASE.blobs)
    await trio.sleep(REPORT_TTL)
    assert node.early.recent_bytes() == 0


async def test_a_pull_that_ends_after_the_start_counts_without_what_the_mirror_served(
    autojump_clock, nursery
):
    node = NewNode(nursery)
    await trio.sleep(300)
    await node.download(APP.blobs[-1], peer="peer")
    await node.has(APP, since=-1)

    assert await node.counted() == size(APP, without=APP.blobs[-1:])


@pytest.mark.parametrize(
    "situation",
    [
        pytest.param({"peer_started_at": -30}, id="first install"),
        pytest.param({"peer_started_at": -30, "skew": -600}, id="first install with clock skew"),
        pytest.param({"booted_at": -NEW_NODE_AGE}, id="an old node joins the canary"),
    ],
)
async def test_nothing_counts_on_a_node_that_is_not_new(autojump_clock, nursery, situation):
    node = NewNode(nursery, **situation)
    await node.has(APP, since=-20)

    assert await node.counted() == 0
