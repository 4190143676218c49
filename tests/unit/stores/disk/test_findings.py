import pytest

from fakes.disk_node import (
    FLOOR,
    FLOOR_WITH_IMPORT,
    INODE_FLOOR,
    INODES,
    LAYER_BYTES,
    ONE_LAYER_SHORT,
    PLENTY,
    Image,
)
from spegel_gossip.config.values import parse_free_space
from spegel_gossip.stores.containerd.disk.findings import LOSS_WARNING_TIMEOUT, disk_findings, loss_remedy

BASE = Image("base")
WEB = Image("base", "web")


async def warnings(node):
    await node.keeper.use.renew()
    return "\n".join(one.summary for one in disk_findings(node.keeper))


@pytest.mark.parametrize(
    ("floor", "free", "free_inodes", "cause"),
    [
        ("16%", FLOOR_WITH_IMPORT + 1, INODE_FLOOR, ""),
        ("16%", FLOOR_WITH_IMPORT, INODE_FLOOR, "images that no pull can restore: registry.test/imported:v1"),
        ("16%", FLOOR, INODE_FLOOR, "less than --min-free-space 16%"),
        ("300B", 299, INODE_FLOOR, "less than --min-free-space 300B"),
        ("300B", PLENTY, INODE_FLOOR - 1, f"{INODE_FLOOR - 1} of {INODES} inodes"),
        ("10%", PLENTY, INODE_FLOOR - 1, ""),
    ],
)
async def test_doctor_says_why_no_layers_are_kept(node, floor, free, free_inodes, cause):
    await node.add_unseen(BASE)
    await node.add_import(Image("imported"))
    await node.start(floor=parse_free_space(floor))
    node.free, node.free_inodes = free, free_inodes

    found = await warnings(node)

    assert cause in found
    assert bool(found) == bool(cause)


@pytest.mark.parametrize(("keeps_layers", "discards"), [(True, True), (True, False), (False, True)])
async def test_an_unmeasured_disk_matters_only_where_layers_need_keeping(node, keeps_layers, discards):
    await node.add_unseen(BASE, has_layers=not discards)
    await node.start(keeps_layers=keeps_layers)
    node.store.directory = None

    assert ("cannot measure" in await warnings(node)) == (keeps_layers and discards)


@pytest.mark.parametrize("end", ["a day passes", "the container ends", "the layer is pulled again"])
async def test_a_lost_layer_is_reported_while_it_matters(node, clock, end):
    await node.run(BASE)
    await node.fill_to(free=ONE_LAYER_SHORT)
    node.free = PLENTY
    assert "for lack of disk space, the mirror gave up 1 layer " in await warnings(node)
    assert "--keep-layers-budget" not in loss_remedy(node.keeper)

    if end == "a day passes":
        clock.jump(LOSS_WARNING_TIMEOUT)
    elif end == "the container ends":
        node.runtime.running.clear()
    else:
        await node.pull(WEB)

    assert await warnings(node) == ""


async def test_an_image_beyond_the_budget_is_blamed_on_the_budget(node):
    budget = len(WEB.layers) * LAYER_BYTES - 1
    await node.start(layer_budget=budget)
    node.runtime.running.append(earlier := Image("base", "api"))
    await node.add_unseen(earlier)

    await node.run(WEB)

    assert f"--keep-layers-budget of {budget} B, the mirror gave up 2 layers" in await warnings(node)
    assert "raise --keep-layers-budget" in loss_remedy(node.keeper)
