import pytest

from fakes.blob_sources import Ending
from fakes.holders import RawAnswer, TableRouter
from fakes.memory_store import MemoryStore
from integration.transfer.bench import Blob, ScriptHolder, ServeStore
from spegel_gossip.interfaces.routing import AllHoldersFailedError, Peer
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import MAX_MANIFEST_BYTES
from spegel_gossip.transfer.fetcher import PeerBlobFetcher

MANIFEST = b'{"schemaVersion": 2, "layers": []}'
DIGEST = Digest.of(MANIFEST)


def answer(body: bytes, *, length: int | None = None, ending: Ending = Ending.STALL) -> RawAnswer:
    return RawAnswer(200, {"Content-Length": str(len(body) if length is None else length)}, body, ending)


@pytest.fixture
async def holder(serve_store: ServeStore) -> Peer:
    store = MemoryStore()
    store.add_blob(MANIFEST)
    return await serve_store("honest", store)


async def test_a_manifest_arrives(fetcher: PeerBlobFetcher, router: TableRouter, holder: Peer) -> None:
    router.name_holders([holder])

    assert await fetcher.fetch_manifest(DIGEST) == MANIFEST


@pytest.mark.parametrize("is_sniffed", [False, True])
async def test_the_sender_of_a_verified_manifest_is_not_blamed_for_a_corrupt_download(
    fetcher: PeerBlobFetcher, router: TableRouter, holder: Peer, is_sniffed: bool
) -> None:
    router.name_holders([holder])
    if is_sniffed:
        await fetcher.read(DIGEST, start=0, stop=8)
    await fetcher.fetch_manifest(DIGEST)

    fetcher.reject(DIGEST)  # containerd has taken the size or the content from a registry's web page

    assert [finding.level for finding in fetcher.findings()] == ["ok"]
    assert await fetcher.fetch_manifest(DIGEST) == MANIFEST


@pytest.mark.parametrize("size", [300_000, MAX_MANIFEST_BYTES])
async def test_a_large_manifest_arrives(
    size: int, fetcher: PeerBlobFetcher, router: TableRouter, serve_store: ServeStore, blob: Blob
) -> None:
    store = MemoryStore()
    digest = store.add_blob(blob(size))
    router.name_holders([await serve_store("a", store)])

    assert await fetcher.fetch_manifest(digest) == blob(size)


@pytest.mark.parametrize(
    "wrong",
    [
        answer(MANIFEST[:-1] + b"?"),
        answer(MANIFEST[:-1]),
        answer(b""),
        answer(MANIFEST[:9], length=len(MANIFEST), ending=Ending.CLOSE),
        answer(MANIFEST[:9], length=len(MANIFEST), ending=Ending.RESET),
        answer(MANIFEST[:9], length=len(MANIFEST), ending=Ending.STALL),
        answer(b"", length=MAX_MANIFEST_BYTES + 1),
        RawAnswer(404, {"Content-Length": "0"}),
        None,
    ],
    ids=["other bytes", "short", "empty", "ends", "resets", "stalls", "too large", "miss", "silent"],
)
@pytest.mark.usefixtures("virtual_time")
async def test_an_invalid_manifest_fails_over_to_the_next_holder(
    wrong: RawAnswer | None,
    fetcher: PeerBlobFetcher,
    router: TableRouter,
    script_holder: ScriptHolder,
    holder: Peer,
) -> None:
    router.name_holders([script_holder("liar", lambda head: wrong).peer, holder])

    assert await fetcher.fetch_manifest(DIGEST) == MANIFEST


async def test_nothing_unverified_is_ever_returned(
    fetcher: PeerBlobFetcher, router: TableRouter, script_holder: ScriptHolder
) -> None:
    liar = script_holder("liar", lambda head: answer(b"{}"))
    router.name_holders([liar.peer])

    for _ in range(2):
        with pytest.raises(
            AllHoldersFailedError, match="liar: the peer's manifest is too large or has another digest"
        ):
            await fetcher.fetch_manifest(DIGEST)

    assert len(liar.requests) == 2  # nor kept
