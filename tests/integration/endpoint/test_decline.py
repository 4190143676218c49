"""How many of a pull's downloads are redirected, depending on containerd's download slots."""

from types import SimpleNamespace

import pytest
import trio

from fakes.content_requests import content_request
from fakes.memory_store import MemoryStore
from spegel_gossip.endpoint.decline import STORE_LAG, Decliner
from spegel_gossip.endpoint.responses import Kind, error_response
from spegel_gossip.interfaces.declines import DeclineReason, DeferredToRegistryError
from spegel_gossip.net.clients import ContainerdRelease
from spegel_gossip.net.http.head import parse_head_untrusted
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint

LAYERS = [bytes([number]) for number in range(30)]


class Pull:
    def __init__(self, slots):
        self.store = MemoryStore()
        self._decliner = Decliner(self._next_host, lambda _: False, self.store, download_slots=lambda: slots)
        self._decliner.follow_up(*self._request("HEAD", "manifests/v1"))

    async def _next_host(self, _registry, **_):
        return RegistryEndpoint("https://registry.test/v2")

    def _request(self, method, path):
        head = f"{method} /v2/app/{path}?ns=registry.test HTTP/1.1\r\nHost: mirror\r\n\r\n"
        request = parse_head_untrusted(head.encode())
        parsed = content_request("registry.test", "app", path)
        return parsed, SimpleNamespace(request=request, connection=self)

    async def download(self, layer):
        miss = error_response(DeferredToRegistryError(DeclineReason.NO_HOLDER), Kind.BLOB)
        request = self._request("GET", f"blobs/{Digest.of(layer)}")
        return (
            await self._decliner.decline(miss, *request, ContainerdRelease(2, 4), may_redirect=True)
        ).status


@pytest.mark.parametrize(("slots", "redirected"), [(1, 1), (3, 5), (6, 11), (10, 19), (0, 30)])
async def test_redirects_end_when_the_failed_downloads_would_fill_all_slots(
    autojump_clock, slots, redirected
):
    pull = Pull(slots)

    statuses = [await pull.download(layer) for layer in LAYERS]

    assert statuses == [307] * redirected + [502] * (len(LAYERS) - redirected)
    assert trio.current_time() < 2 * STORE_LAG


async def test_a_download_that_the_store_shows_late_has_not_failed(autojump_clock):
    pull = Pull(slots=1)

    async def commit(layer):
        await trio.sleep(STORE_LAG / 2)
        pull.store.add_blob(layer)

    async with trio.open_nursery() as nursery:
        for layer in LAYERS:
            assert await pull.download(layer) == 307
            nursery.start_soon(commit, layer)
