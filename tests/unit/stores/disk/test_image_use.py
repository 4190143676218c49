import math

import pytest
import trio

from fakes.disk_node import Image, layer
from spegel_gossip.stores.containerd.disk.image_use import (
    MAX_USE_AGE,
    READ_RETRY_INTERVAL,
    READ_TIMEOUT,
    read_image_use,
)
from spegel_gossip.stores.containerd.service import ContainerdService

UNUSED = Image("unused")
RUNNING = Image("running")
PINNED = Image("pinned")
MOUNTED = Image("mounted")
IMPORTED = Image("imported")
APP = Image("app")
CRI_CALL = ContainerdService.images_in_use


def layers(*names):
    return set(map(layer, names))


async def test_a_shared_layer_counts_for_its_most_important_image(node):
    await node.run(running := Image("base", "runtime"))
    del node.containerd.images[str(running.id)]
    await node.pull(unused := Image("runtime", "unused", "library"))
    await node.add_spare(spare := Image("base", "library", "spare"))
    await node.begin_pull(other_platform := Image("foreign"))
    node.containerd.put_image(other_platform.name, other_platform.root)

    use = await read_image_use(node.store)

    assert use.used_layers == layers("base", "runtime")
    assert set(use.unused_layers) == layers("unused", "library")
    assert use.spare_layers == layers("spare")
    assert use.idle_layers == layers("unused", "library", "spare")
    assert use.manifests == {running.digest, unused.digest, spare.digest}
    assert not use.unpinned_imports


async def test_an_import_is_at_risk_until_it_is_pinned_even_while_it_runs(node):
    for image in UNUSED, RUNNING, PINNED:
        await node.add_import(image)
    node.runtime.running.append(RUNNING)
    node.runtime.pinned.append(PINNED)

    assert (await read_image_use(node.store)).unpinned_imports == {UNUSED.name, RUNNING.name}


async def test_only_a_pinned_image_that_runs_nothing_but_sandboxes_is_the_sandbox_image(node):
    await node.pull(pause := Image("pause"), PINNED, RUNNING, APP)
    node.runtime.pinned += [pause, PINNED, RUNNING]
    node.runtime.sandboxes += [pause, RUNNING, APP]
    node.runtime.running.append(RUNNING)

    assert (await read_image_use(node.store)).sandbox_manifests == {pause.digest}


async def test_without_cri_more_layers_can_be_in_use_but_none_becomes_idle(node):
    node.runtime.mounted.append(MOUNTED)
    await node.pull(MOUNTED, RUNNING)
    await node.add_import(IMPORTED)
    await node.keeper.use.renew()
    node.store.delays[CRI_CALL] = math.inf
    node.runtime.running.append(RUNNING)
    await node.pull(Image("later"))

    with trio.fail_after(2 * READ_TIMEOUT):
        await node.keeper.use.renew()

    use = node.keeper.use.known()
    assert (use.used_layers, use.idle_layers, use.unpinned_imports) == (
        layers("mounted", "running"),
        layers("imported"),
        {IMPORTED.name},
    )


async def test_the_first_result_is_awaited_longer_and_read_only_once(node):
    await node.pull(APP)
    node.store.delays[CRI_CALL] = 4 * READ_TIMEOUT
    node.keeper.use.known()
    await node.settle()

    await node.keeper.use.renew()

    assert (node.keeper.use.known().idle_layers, node.store.calls[CRI_CALL]) == (layers("app"), 1)


async def test_a_later_renewal_does_not_trust_a_read_that_began_before_it(node):
    await node.pull(APP)
    await node.keeper.use.renew()
    node.store.delays[ContainerdService.manifests] = READ_TIMEOUT / 4
    node.keeper.use.expire()
    node.keeper.use.known()
    await node.settle()
    node.runtime.running.append(APP)

    await node.keeper.use.renew()

    assert node.keeper.use.known().used_layers == layers("app")


@pytest.mark.parametrize(("is_running", "lifetime"), [(True, MAX_USE_AGE), (False, READ_RETRY_INTERVAL)])
async def test_containerd_is_asked_again_only_after_a_while(node, is_running, lifetime):
    node.containerd.is_running = is_running

    reads = []
    for seconds in 0, lifetime - 1, 1:
        await trio.sleep(seconds)
        node.keeper.use.known()
        await node.settle()
        reads.append(node.store.calls[ContainerdService.images])

    assert reads == [1, 1, 2]
