import resource
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import trio
from structlog.testing import CapturingLogger

from integration.stores.conformance import Observer
from integration.stores.fake_containerd import FakeContainerd
from lab.process import WAIT_TIMEOUT
from spegel_gossip.interfaces.content import PartialRemoved
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.containerd import verifier
from spegel_gossip.stores.containerd.store import ContainerdStore

DATA = bytes(range(256)) * 40
DIGEST = Digest.of(DATA)
WRONG = DATA[:-1] + b"!"
MARKER = Digest.of(b"marker")
REST = 0.2


async def until(holds: Callable[[], bool]) -> None:
    with trio.fail_after(WAIT_TIMEOUT):
        while not holds():  # noqa: ASYNC110 # there is no event to wait for
            await trio.sleep(0.02)


class Table:
    def __init__(self, containerd: FakeContainerd, nursery: trio.Nursery) -> None:
        self.containerd = containerd
        self.wrong: list[Digest] = []
        self.observer = Observer()
        self.store = ContainerdStore(containerd.config(), on_wrong_blob=self.wrong.append)
        self._nursery = nursery

    async def follow(self) -> None:
        self._nursery.start_soon(self.store.run, self.observer.emit)
        self._nursery.start_soon(self.store.verifier.run)
        await self.observer.until(lambda: self.store.availability().is_connected)

    async def until_seen(self, digest: Digest) -> None:
        await self.observer.until(lambda: digest in self.store.partials())

    async def until_thrown_away(self, digest: Digest, *, times: int = 1) -> None:
        await self.observer.until(lambda: self.observer.events.count(PartialRemoved(digest)) == times)

    async def until_told_of(self, digest: Digest) -> None:
        await until(lambda: digest in self.wrong)

    async def until_checked(self, digest: Digest) -> None:
        """Wait until a later, corrupt download is aborted. The verifier checks downloads in order."""
        await self.until_seen(digest)
        self.containerd.add_ingest(MARKER, b"rekram")
        await self.until_thrown_away(MARKER)


@pytest.fixture
async def table(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Table]:
    monkeypatch.setattr(verifier, "CHECK_INTERVAL", REST / 4)
    monkeypatch.setattr(verifier, "COMMIT_TIMEOUT", REST)
    containerd = FakeContainerd(tmp_path)
    containerd.start()
    table = Table(containerd, nursery)
    await table.follow()
    yield table
    nursery.cancel_scope.cancel()
    containerd.stop()


async def test_a_complete_corrupt_ingest_is_aborted_and_reported(table: Table) -> None:
    ingest = table.containerd.add_ingest(DIGEST, WRONG)

    await table.until_thrown_away(DIGEST)

    assert table.wrong == [DIGEST]
    assert DIGEST not in table.store.partials()
    await until(lambda: not ingest.exists())  # The store notices the first file that containerd deletes.


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_new_pull_does_not_meet_the_corrupt_blob_again(table: Table, monkeypatch, is_deleted) -> None:
    monkeypatch.setattr(verifier, "COMMIT_TIMEOUT", 1_000)
    monkeypatch.setattr(verifier, "SETTLE_TIMEOUT", WAIT_TIMEOUT)
    ingest = table.containerd.add_ingest(DIGEST, WRONG)
    await table.until_seen(DIGEST)
    if is_deleted:
        table.containerd.remove_ingest(DIGEST)

    await table.store.verifier.settle(lambda digest: digest == DIGEST)

    assert (table.wrong, ingest.exists()) == ([DIGEST], False)


async def test_a_blob_whose_commit_is_slow_is_left_alone(table: Table) -> None:
    ingest = table.containerd.add_ingest(DIGEST, DATA)

    await table.until_checked(DIGEST)

    assert ingest.exists()
    assert (table.wrong, table.containerd.aborts) == ([MARKER], 1)


@pytest.mark.parametrize("total", [len(WRONG) + 1, 0])
async def test_an_incomplete_ingest_is_not_checked(total: int, table: Table) -> None:
    ingest = table.containerd.add_ingest(DIGEST, WRONG, total=total)

    await table.until_checked(DIGEST)

    assert ingest.exists()
    assert table.wrong == [MARKER]


async def test_a_failed_abort_is_retried_and_the_blob_is_reported_once(table: Table) -> None:
    table.containerd.refuses_aborts = True
    table.containerd.add_ingest(DIGEST, WRONG)
    with trio.fail_after(WAIT_TIMEOUT):
        while table.containerd.aborts < 3:  # noqa: ASYNC110 # counted in a gRPC thread
            await trio.sleep(0.02)
    table.containerd.refuses_aborts = False

    await table.until_thrown_away(DIGEST)

    assert table.wrong == [DIGEST]


async def test_abandoned_ingests_do_not_hide_a_corrupt_blob(
    table: Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifier, "MAX_OPEN", 2)
    for number in range(3):
        left = Digest.of(bytes([number]))
        table.containerd.add_ingest(left, DATA[:100], total=len(DATA))
        await table.until_seen(left)

    table.containerd.add_ingest(DIGEST, WRONG)

    await table.until_thrown_away(DIGEST)


async def test_a_blob_that_is_corrupt_twice_is_reported_twice(table: Table) -> None:
    table.containerd.add_ingest(DIGEST, WRONG)
    await table.until_thrown_away(DIGEST)

    table.containerd.add_ingest(DIGEST, WRONG)
    await table.until_thrown_away(DIGEST, times=2)

    assert table.wrong == [DIGEST, DIGEST]


@pytest.mark.parametrize(
    ("data", "total", "is_wrong"),
    [(WRONG, len(WRONG), True), (DATA, len(DATA), False), (DATA[:100], len(DATA), False), (WRONG, 0, False)],
)
async def test_a_deleted_ingest_is_still_verified(
    data: bytes, total: int, is_wrong: bool, table: Table
) -> None:
    # ctr and the kubelet hold a lease during a pull. Uncommitted ingests are deleted with it.
    table.containerd.add_ingest(DIGEST, data, total=total)
    await table.until_seen(DIGEST)
    table.containerd.remove_ingest(DIGEST)
    table.containerd.add_ingest(Digest.of(b"other"), b"rehto")
    await table.until_seen(Digest.of(b"other"))
    table.containerd.remove_ingest(Digest.of(b"other"))

    await table.until_told_of(Digest.of(b"other"))

    assert table.wrong == ([DIGEST] if is_wrong else []) + [Digest.of(b"other")]
    assert table.containerd.aborts == 0


async def test_verification_is_retried_after_descriptor_exhaustion(table: Table, monkeypatch) -> None:
    monkeypatch.setattr(verifier, "log", log := CapturingLogger())
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    ingest = table.containerd.add_ingest(DIGEST, WRONG)
    await table.until_seen(DIGEST)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        await until(lambda: bool(log.calls))  # the first attempt has failed
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert ingest.exists()

    await table.until_thrown_away(DIGEST)


def open_descriptors() -> int:
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


async def test_no_descriptor_is_left_open(table: Table) -> None:
    before = open_descriptors()
    for number in range(20):
        data = bytes([number]) * 100
        table.containerd.add_ingest(Digest.of(data), data)
        await table.until_seen(Digest.of(data))
        table.containerd.remove_ingest(Digest.of(data))
        await table.until_thrown_away(Digest.of(data))

    await until(lambda: open_descriptors() <= before + 2)
