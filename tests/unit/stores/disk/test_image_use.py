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

A, B, C = map(Image, "abc")
CRI_CALL = ContainerdService.images_in_use


def layers(letters):
    return set(map(layer, letters))


async def test_a_shared_layer_counts_for_its_most_important_image(node):
    await node.run(running := Image("ab"))
    del node.containerd.images[str(running.id)]
    await node.pull(unused := Image("bcd"))
    await node.add_spare(spare := Image("ade"))
    await node.begin_pull(other_platform := Image("f"))
    node.containerd.put_image(other_platform.name, other_platform.root)

    use = await read_image_use(node.store)

    assert (use.used_layers, set(use.unused_layers), use.spare_layers) == tuple(
        map(layers, ["ab", "cd", "e"])
    )
    assert use.idle_layers == layers("cde")
    assert use.manifests == {running.digest, unused.digest, spare.digest}
    assert not use.unpinned_imports


async def test_an_import_is_at_risk_until_it_is_pinned_even_while_it_runs(node):
    for image in A, B, C:
        await node.add_import(image)
    node.runtime.running.append(B)
    node.runtime.pinned.append(C)

    assert (await read_image_use(node.store)).unpinned_imports == {A.name, B.name}


async def test_without_cri_more_layers_can_be_in_use_but_none_becomes_idle(node):
    node.runtime.mounted.append(A)
    await node.pull(A, B)
    await node.add_import(C)
    await node.keeper.use.renew()
    node.store.delays[CRI_CALL] = math.inf
    node.runtime.running.append(B)
    await node.pull(Image("d"))

    with trio.fail_after(2 * READ_TIMEOUT):
        await node.keeper.use.renew()

    use = node.keeper.use.known()
    assert (use.used_layers, use.idle_layers, use.unpinned_imports) == (layers("ab"), layers("c"), {C.name})


async def test_the_first_result_is_awaited_longer_and_read_only_once(node):
    await node.pull(A)
    node.store.delays[CRI_CALL] = 4 * READ_TIMEOUT
    node.keeper.use.known()
    await node.settle()

    await node.keeper.use.renew()

    assert (node.keeper.use.known().idle_layers, node.store.calls[CRI_CALL]) == (layers("a"), 1)


async def test_a_later_renewal_does_not_trust_a_read_that_began_before_it(node):
    await node.pull(A)
    await node.keeper.use.renew()
    node.store.delays[ContainerdService.manifests] = READ_TIMEOUT / 4
    node.keeper.use.expire()
    node.keeper.use.known()
    await node.settle()
    node.runtime.running.append(A)

    await node.keeper.use.renew()

    assert node.keeper.use.known().used_layers == layers("a")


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
