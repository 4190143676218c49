from types import SimpleNamespace

import pytest

from fakes.memory_store import MemoryStore
from fakes.runtime import Runtime, digest_of
from integration.routing.lookup.nodes import LookupNode, Nodes, until_true
from integration.transfer.swarms import join
from lab import images
from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.admin.shapes import DecisionShape, ExplainShape, PullShape
from spegel_gossip.diagnostics.explain import Explainer
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.routing import OPEN_PORTS, FetchLeasedError, NoHolderError
from spegel_gossip.ledger.pulls import Ledger, LedgerListener
from spegel_gossip.oci.digest import Digest
from spegel_gossip.transfer.cpu_history import CpuHistory

BLOB, MIB = Digest.of(b"a blob that everybody wants"), 1 << 20


async def take_lease(member) -> None:
    member.store.begin_ingest(BLOB, total=MIB)
    with pytest.raises(FetchLeasedError):
        await member.fetcher.open(BLOB)


async def fetch_manifest(digest: Digest, *, may_lease: bool) -> bytes:
    raise NoHolderError(digest)


async def explain(
    node: LookupNode, key: Digest, *, store: MemoryStore, ledger: Ledger | None = None, swarm: bool = True
) -> ExplainShape:
    parts = SimpleNamespace(
        config=NodeConfig(node_name=node.name, plaintext=True, swarm=swarm),
        store=store,
        lookup=node.lookup,
        gossip=SimpleNamespace(get=lambda _name: None, members=lambda: (), tcp_failure=lambda _name: None),
        ledger=ledger or Ledger(store.blobs(), store.partials(), LedgerListener()),
        swarm=SimpleNamespace(cpu_history=CpuHistory()),
        declarations=SimpleNamespace(is_paused=lambda: False),
        fetcher=SimpleNamespace(fetch_manifest=fetch_manifest),
    )
    return await Explainer(parts, None).explain({"image": str(key)})


async def explained(
    node: LookupNode, *, store: MemoryStore | None = None, swarm: bool = True
) -> DecisionShape:
    """Return what a pull of the blob on a node would do."""
    [part] = (await explain(node, BLOB, store=store or MemoryStore(), swarm=swarm))["parts"]
    return part["decision"]


async def test_local_content_is_served_locally(nodes: Nodes, running) -> None:
    alone = (await join(nodes, running, "a"))[0].node
    store = MemoryStore()
    store.add_blob(b"a blob that everybody wants")
    assert (await explained(alone, store=store))["source"] == "local"


@pytest.mark.parametrize("name", ["b", "c", "d"])
async def test_the_owner_previews_the_source_of_a_pull(nodes: Nodes, running, name: str) -> None:
    members = await join(nodes, running, "a", "b", "c", "d")
    made = {member.name: member.node for member in members}
    before = await explained(made[name])
    assert (before["source"], before["why"]) == (
        "upstream",
        "no peer has the blob, so this node fetches it for the cluster",
    )

    await take_lease(members[0])
    await until_true(lambda: sum(bool(one.swarm.engine.owner.leases()) for one in members) == 3)
    growing = await explained(made[name])
    assert growing == {
        "source": "peer",
        "members": ["a"],
        "why": "peers are downloading it, and share its pieces",
    }
    assert (await explained(made[name], swarm=False))["source"] == "upstream"

    await members[0].swarm.on_content(BlobAdded(BLOB, MIB))
    await made["a"].lookup.on_content(BlobAdded(BLOB, MIB))
    await until_true(lambda: sum(one.lookup.counts().records["complete"] for one in made.values()) == 3)
    whole = await explained(made[name])
    assert whole == {"source": "peer", "members": ["a"], "why": "a peer has a complete copy"}
    assert (await explained(made[name], swarm=False))["members"] == ["a"]


async def test_the_summary_does_not_mistake_a_fetch_lease_for_a_copy(nodes: Nodes, running) -> None:
    a, b = await join(nodes, running, "a", "b")
    await take_lease(a)
    await until_true(lambda: all(one.swarm.engine.owner.leases() for one in (a, b)))

    shape = await explain(b.node, BLOB, store=MemoryStore())

    assert shape["summary"] == "a pull gets 1 blob from the registry via a"


async def test_an_unreachable_holder_prompts_advice_to_open_ports(nodes: Nodes, running) -> None:
    a, b = (member.node for member in await join(nodes, running, "a", "b"))
    await a.lookup.on_content(BlobAdded(BLOB, MIB))
    await until_true(lambda: all(one.lookup.counts().records["complete"] for one in (a, b)))
    b.lookup.report_holder("a", is_reachable=False)
    decision = await explained(b)
    assert (decision["source"], decision["remedy"]) == ("upstream", OPEN_PORTS)
    assert "recent connections to all nodes that have" in decision["why"]


async def test_a_pull_arrives_however_slowly_and_is_unpacked_before_it_is_done(nodes: Nodes, running) -> None:
    alone = (await join(nodes, running, "a"))[0].node
    runtime, image = Runtime(), images.image(1, [20_000])
    config, layer = image.blobs

    async def pull() -> PullShape:
        return (await explain(alone, digest_of(image.root), store=runtime.store, ledger=runtime.ledger))[
            "pull"
        ]

    await runtime.begin("v1", image)
    await runtime.download(config)
    runtime.open(layer)
    assert (await pull())["state"] == "arriving"

    runtime.relay(layer, "b")
    await runtime.write(layer, 500)
    assert [(await pull())[key] for key in ("upstream", "peers", "senders")] == [
        image.root.size + config.size,
        500,
        ["b"],
    ]

    await runtime.add(layer)
    assert (await pull())["state"] == "unpacking"

    await runtime.record(":v1", image)
    assert (await pull())["state"] == "whole"
