from __future__ import annotations

from types import SimpleNamespace

import pytest

from fakes.memory_store import MemoryStore
from fakes.runtime import Runtime, digest_of
from lab import images
from shell.routing.lookup.nodes import Node, Nodes, until_true
from shell.routing.lookup.test_fetches import BLOB, MIB, cluster, find
from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.admin.shapes import DecisionShape, ExplainShape, PullShape
from spegel_gossip.diagnostics.explain import Explainer
from spegel_gossip.diagnostics.pull_log import make_ledger
from spegel_gossip.interfaces.content import BlobAdded
from spegel_gossip.interfaces.routing import OPEN_PORTS, NoHolderError
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.oci.digest import Digest


async def fetch_manifest(digest: Digest, *, may_lease: bool) -> bytes:
    raise NoHolderError(digest)


async def explain(
    node: Node, key: Digest, *, store: MemoryStore, ledger: Ledger | None = None, swarm: bool = True
) -> ExplainShape:
    parts = SimpleNamespace(
        config=NodeConfig(node_name=node.name, plaintext=True, swarm=swarm),
        store=store,
        lookup=node.lookup,
        gossip=SimpleNamespace(get=lambda _name: None, members=lambda: (), tcp_failure=lambda _name: None),
        ledger=ledger or make_ledger(store),
        declarations=SimpleNamespace(is_paused=lambda: False),
        fetcher=SimpleNamespace(fetch_manifest=fetch_manifest),
    )
    return await Explainer(parts, None).explain({"image": str(key)})


async def explained(node: Node, *, store: MemoryStore | None = None, swarm: bool = True) -> DecisionShape:
    """Return what a pull of the blob on a node would do."""
    [part] = (await explain(node, BLOB, store=store or MemoryStore(), swarm=swarm))["parts"]
    return part["decision"]


async def test_local_content_is_served_locally(nodes: Nodes) -> None:
    [alone] = await cluster(nodes, "a")
    store = MemoryStore()
    store.add_blob(b"a blob that everybody wants")
    assert (await explained(alone, store=store))["source"] == "local"


@pytest.mark.parametrize("name", ["b", "c", "d"])
async def test_the_owner_previews_the_source_of_a_pull(nodes: Nodes, name: str) -> None:
    made = {node.name: node for node in await cluster(nodes, "a", "b", "c", "d")}
    before = await explained(made[name])
    assert (before["source"], before["why"]) == (
        "upstream",
        "no peer has the blob, so this node fetches it for the cluster",
    )

    assert await find(made["a"]) is None
    growing = await explained(made[name])
    assert growing == {
        "source": "peer",
        "members": ["a"],
        "why": "streaming from a peer that is still downloading",
    }
    assert (await explained(made[name], swarm=False))["source"] == "upstream"

    await made["a"].lookup.on_content(BlobAdded(BLOB, MIB))
    await until_true(lambda: sum(one.lookup.counts().records["complete"] for one in made.values()) == 3)
    whole = await explained(made[name])
    assert whole == {"source": "peer", "members": ["a"], "why": "a peer has a complete copy"}
    assert (await explained(made[name], swarm=False))["members"] == ["a"]


async def test_the_summary_does_not_mistake_a_fetch_lease_for_a_copy(nodes: Nodes) -> None:
    a, b = await cluster(nodes, "a", "b")
    assert await find(a) is None

    shape = await explain(b, BLOB, store=MemoryStore())

    assert shape["summary"] == "a pull gets 1 blob from the registry via a"


async def test_an_unreachable_holder_prompts_advice_to_open_ports(nodes: Nodes) -> None:
    a, b = await cluster(nodes, "a", "b")
    await a.lookup.on_content(BlobAdded(BLOB, MIB))
    await until_true(lambda: all(one.lookup.counts().records["complete"] for one in (a, b)))
    b.lookup.report_unreachable("a")
    decision = await explained(b)
    assert (decision["source"], decision["remedy"]) == ("upstream", OPEN_PORTS)
    assert "recent connections to all nodes that have" in decision["why"]


async def test_a_pull_arrives_however_slowly_and_is_unpacked_before_it_is_done(nodes: Nodes) -> None:
    [alone] = await cluster(nodes, "a")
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
