import random
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import trio
from kubernetes.client import Configuration

from integration.membership.discovery import api_server as api
from spegel_gossip.membership.discovery import kubernetes
from spegel_gossip.membership.discovery.kubernetes import KubernetesSeeds
from spegel_gossip.membership.discovery.seeds import DiscoveryError
from spegel_gossip.swim.address import Address

PORT = 21501
A, B, C = (Address(f"10.0.0.{number}", PORT) for number in (1, 2, 3))
SOON = 0.01
SLICE = api.slice_of("peers-x", "10.0.0.1", "10.0.0.2")


@pytest.fixture
def server() -> Iterator[api.ApiServer]:
    with api.running(api.ApiServer()) as server:
        yield server


@pytest.fixture
def watch(server: api.ApiServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., KubernetesSeeds]]:
    made: list[KubernetesSeeds] = []

    def make(
        service: str = "mirror/peers", *, url: str | None = None, length: float = 5.0, slack: float = 5.0
    ) -> KubernetesSeeds:
        def configure(configuration: Configuration) -> None:
            configuration.host = url or server.url

        monkeypatch.setattr(kubernetes, "INITIAL_BACKOFF", SOON)
        monkeypatch.setattr(kubernetes, "WATCH_DURATION", length)
        monkeypatch.setattr(kubernetes, "WATCH_SLACK", slack)
        seeds = KubernetesSeeds(service, port=PORT, rng=random.Random(1), configure=configure)
        made.append(seeds)
        return seeds

    yield make
    for seeds in made:
        seeds.close()


async def until(seeds: KubernetesSeeds, expected: Sequence[Address]) -> None:
    found: Sequence[Address] = ()
    with trio.fail_after(10):
        while found != tuple(expected):
            await trio.sleep(SOON)  # the watch runs in a thread, so a virtual clock cannot be used
            try:
                found = await seeds.find()
            except DiscoveryError:
                found = ()


async def test_ready_and_unready_endpoints_are_seeds(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.listing(SLICE)]

    assert await watch().find() == (A, B)

    path, query = server.asked[0]
    assert path == "/apis/discovery.k8s.io/v1/namespaces/mirror/endpointslices"
    assert query["labelSelector"] == ["kubernetes.io/service-name=peers"]


async def test_watch_events_apply_without_another_list(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.listing(SLICE, version=7)]
    server.watches = [
        api.changes(
            ("ADDED", api.slice_of("peers-y", "10.0.0.3", "fd00::3")),
            ("MODIFIED", api.slice_of("peers-x", "10.0.0.1")),
            ("BOOKMARK", {"metadata": {"resourceVersion": "9"}}),
            ("DELETED", api.slice_of("peers-y")),
            ("ADDED", api.slice_of("peers-z", "fd00::3")),
            then=api.hang,
        )
    ]

    await until(watch(), [A, Address("fd00::3", PORT)])

    lists = [query for _, query in server.asked if "watch" not in query]
    watches = [query for _, query in server.asked if "watch" in query]
    assert len(lists) == 1
    assert watches[0]["resourceVersion"] == ["7"]


async def test_a_watch_that_ends_is_followed_by_a_list(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.listing(SLICE), api.listing(api.slice_of("peers-x", "10.0.0.3"))]
    server.watches = [api.changes(), api.hang]

    await until(watch(), [C])


async def test_a_version_that_is_too_old_is_followed_by_a_list(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.listing(SLICE), api.listing(api.slice_of("peers-x", "10.0.0.3"))]
    server.watches = [api.changes(("ERROR", {"kind": "Status", "code": 410})), api.hang]

    await until(watch(), [C])


async def test_an_unavailable_server_is_an_error_until_the_first_response(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        nobody = f"http://127.0.0.1:{sock.getsockname()[1]}"
        seeds = watch(url=nobody)

        with pytest.raises(DiscoveryError, match="cannot query"):
            await seeds.find()


async def test_known_addresses_survive_a_server_outage(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.listing(SLICE), api.body({"kind": "Status"}, 503)]
    server.watches = [api.changes()]
    seeds = watch()

    assert await seeds.find() == (A, B)
    with trio.fail_after(10):
        while len(server.asked) < 6:  # noqa: ASYNC110 - a server in a thread has no event for us
            await trio.sleep(SOON)

    assert await seeds.find() == (A, B)


async def test_a_hanging_server_does_not_block_discovery(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [api.hang]
    seeds = watch()

    with trio.fail_after(10), pytest.raises(DiscoveryError, match="has not responded yet"):
        await seeds.find()


async def test_a_silent_watch_times_out(server: api.ApiServer, watch: Callable[..., KubernetesSeeds]) -> None:
    server.lists = [api.listing(SLICE), api.listing(api.slice_of("peers-x", "10.0.0.3"))]

    await until(watch(length=0.05, slack=0.05), [C])


@pytest.mark.parametrize(
    ("lie", "words"),
    [
        (api.body({"kind": "Status", "code": 403}, 403), "403.*allow the ServiceAccount to list and watch"),
        (api.body({"kind": "PodList", "items": []}), "not an EndpointSliceList"),
        (api.body({"kind": "EndpointSliceList", "items": "many"}), "not an EndpointSliceList"),
        (api.body([1, 2]), "not a JSON object"),
        (api.raw(b"<html>maintenance</html>"), "not JSON"),
        (api.raw(b"[" * 100_000), "not JSON"),
        (api.raw(b"\xff\xfe"), "not JSON"),
    ],
    ids=["forbidden", "pods", "no items", "a list", "a page", "deep", "bytes"],
)
async def test_a_bad_response_is_explained_and_discovery_recovers(
    lie: api.Answer, words: str, server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    server.lists = [lie]
    seeds = watch()

    with pytest.raises(DiscoveryError, match=words):
        await seeds.find()
    server.lists = [api.listing(SLICE)]

    await until(seeds, [A, B])


@pytest.mark.parametrize(
    "nonsense",
    [
        {"metadata": {"name": "s"}, "endpoints": None},
        {
            "metadata": {"name": "s"},
            "endpoints": [None, {}, {"addresses": None}, {"addresses": [1, "x.svc"]}],
        },
        {"metadata": {"name": "s"}, "endpoints": [{"addresses": [1, "x.svc"]}]},
        {"metadata": None},
        {},
        "slice",
    ],
)
async def test_malformed_slices_are_skipped(
    nonsense: Any,
    server: api.ApiServer,
    watch: Callable[..., KubernetesSeeds],
) -> None:
    server.lists = [api.listing(nonsense, SLICE)]

    # The number 1 is read as "1", which is not a valid address.
    assert await watch().find() == (A, B)


async def test_an_oversized_list_is_refused(server, watch, monkeypatch) -> None:
    monkeypatch.setattr(kubernetes, "MAX_LIST_BYTES", 100)
    server.lists = [api.listing(SLICE)]

    with pytest.raises(DiscoveryError, match="longer than 100 bytes"):
        await watch().find()


async def test_an_empty_service_is_not_an_error(
    server: api.ApiServer, watch: Callable[..., KubernetesSeeds]
) -> None:
    assert await watch().find() == ()


async def test_missing_credentials_are_reported_outside_a_pod() -> None:
    seeds = KubernetesSeeds("mirror/peers", port=PORT, rng=random.Random(1))

    with pytest.raises(DiscoveryError, match="cannot query"):
        await seeds.find()
    seeds.close()


def test_the_kubernetes_client_is_imported_only_when_needed() -> None:
    code = "import sys, spegel_gossip.node.lifecycle; print('kubernetes' in sys.modules)"

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert done.stdout.strip() == "False"
