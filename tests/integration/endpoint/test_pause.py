import trio

from spegel_gossip.endpoint.pause import IDLE_TIMEOUT, SUCCESSOR_IDLE_TIMEOUT, PauseGate
from spegel_gossip.interfaces.declines import DeferredToRegistryError
from spegel_gossip.net.clients import Client
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest

TAG = ManifestRequest("ghcr.io", "app", TagName("ghcr.io", "app", "v1"))
MANIFEST = ManifestRequest("ghcr.io", "app", Digest.of(b"manifest"))
LAYER = BlobRequest("ghcr.io", "app", Digest.of(b"layer"))


def paused_after(*served, client=Client.RUNTIME) -> PauseGate:
    gate = PauseGate(lambda: True)
    for request in served:
        gate.served(request, client, is_head=request is TAG)
    return gate


def admits(gate, request, client=Client.RUNTIME) -> bool:
    try:
        gate.admit(request, client, is_head=request is TAG)
    except DeferredToRegistryError:
        return False
    return True


async def test_a_pull_that_the_registry_resolved_continues_at_the_registry():
    gate = paused_after(MANIFEST, LAYER)

    assert not any(admits(gate, request) for request in (LAYER, MANIFEST, TAG))


async def test_a_pull_that_the_mirror_resolved_finishes_and_no_other_begins(autojump_clock):
    gate = paused_after(TAG)

    with gate.serving(LAYER):
        await trio.sleep(10 * IDLE_TIMEOUT)
        assert not admits(gate, TAG)

    assert admits(gate, MANIFEST)
    assert admits(gate, LAYER)
    assert not admits(gate, LAYER, Client.OTHER)
    assert not admits(gate, BlobRequest("ghcr.io", "other", LAYER.digest))
    await trio.sleep(IDLE_TIMEOUT)
    assert not admits(gate, LAYER)


async def test_the_next_pull_of_an_image_is_not_mistaken_for_the_last(autojump_clock):
    gate = paused_after(TAG)
    await trio.sleep(SUCCESSOR_IDLE_TIMEOUT)

    assert not any(admits(gate, request) for request in (TAG, MANIFEST, LAYER))


async def test_podman_gets_the_rest_of_an_image_however_long_it_takes(autojump_clock):
    gate = paused_after(MANIFEST, client=Client.STICKY)
    assert admits(gate, MANIFEST, Client.STICKY)

    await trio.sleep(IDLE_TIMEOUT)

    assert admits(gate, LAYER, Client.STICKY)
    assert not admits(gate, MANIFEST, Client.STICKY)
