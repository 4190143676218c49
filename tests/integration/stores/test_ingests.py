from pathlib import Path

import pytest

from spegel_gossip.interfaces.content import (
    Availability,
    ContentNotFoundError,
    ContentStoreUnavailableError,
    PartialStatus,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.stores.content_root import ContentRoot
from spegel_gossip.stores.ingests import Ingests
from spegel_gossip.stores.inventory import Inventory

DIGEST = Digest.of(b"the bytes of a layer")


class CountingRoot(ContentRoot):
    """Records which ingests were read."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.looked_at: list[str] = []

    def ingest_data(self, ingest_id: str) -> str:
        self.looked_at.append(ingest_id)
        return super().ingest_data(ingest_id)

    def ingest_ref(self, ingest_id: str) -> str:
        self.looked_at.append(ingest_id)
        return super().ingest_ref(ingest_id)


@pytest.fixture
def root(tmp_path: Path) -> CountingRoot:
    (tmp_path / "ingest").mkdir()
    (tmp_path / "blobs" / "sha256").mkdir(parents=True)
    return CountingRoot(tmp_path)


@pytest.fixture
def inventory() -> Inventory:
    return Inventory(Availability(is_connected=True, is_readable=True))


@pytest.fixture
def ingests(inventory: Inventory) -> Ingests:
    return Ingests("k8s.io/", inventory, on_commit=lambda _digest: None)


def begin(root: ContentRoot, name: str, ref: str) -> Path:
    directory = root.ingests / name
    directory.mkdir()
    (directory / "ref").write_text(ref)
    (directory / "total").write_text("20")
    (directory / "data").write_bytes(b"12345")
    return directory


async def test_a_miss_does_not_read_abandoned_ingests(root: CountingRoot, ingests: Ingests) -> None:
    for number in range(20):
        begin(root, f"old-{number}", f"k8s.io/1/layer-{Digest.of(bytes([number]))}")
        begin(root, f"foreign-{number}", f"elsewhere/1/layer-{DIGEST}")
    ingests.scan(root)
    root.looked_at.clear()

    with pytest.raises(ContentNotFoundError):
        ingests.open(root, DIGEST)
    assert root.looked_at == []

    begin(root, "new", f"k8s.io/1/layer-{DIGEST}")
    growing = ingests.open(root, DIGEST)
    assert growing.status == PartialStatus(5, 20)
    assert set(root.looked_at) == {"new"}
    await growing.aclose()


async def test_a_reused_id_with_another_ref_is_read_again(root: CountingRoot, ingests: Ingests) -> None:
    directory = begin(root, "one", f"elsewhere/1/layer-{DIGEST}")
    ingests.scan(root)
    for file in directory.iterdir():
        file.unlink()
    directory.rmdir()
    ingests.scan(root)
    begin(root, "one", f"k8s.io/1/layer-{DIGEST}")

    await ingests.open(root, DIGEST).aclose()


async def test_an_ingest_that_cannot_be_read_hides_no_other(
    root: CountingRoot, inventory: Inventory, ingests: Ingests
) -> None:
    (root.ingests / "broken" / "ref").mkdir(parents=True)
    begin(root, "one", f"k8s.io/1/layer-{DIGEST}")

    await ingests.open(root, DIGEST).aclose()
    ingests.scan(root)

    assert inventory.partials == {DIGEST: PartialStatus(5, 20)}


def test_an_unlistable_directory_is_not_treated_as_a_miss(root: CountingRoot, ingests: Ingests) -> None:
    root.ingests.rmdir()
    root.ingests.symlink_to(root.ingests)

    with pytest.raises(ContentStoreUnavailableError):
        ingests.open(root, DIGEST)


async def test_open_sees_a_total_written_after_the_first_scan(
    root: CountingRoot, ingests: Ingests, inventory: Inventory
) -> None:
    directory = begin(root, "one", f"k8s.io/1/layer-{DIGEST}")
    (directory / "total").unlink()
    ingests.scan(root)
    assert inventory.partials[DIGEST] == PartialStatus(5, 0)
    (directory / "total").write_text("20")
    growing = ingests.open(root, DIGEST)
    assert growing.status == PartialStatus(5, 20)
    await growing.aclose()


@pytest.mark.parametrize("total", ["9" * 20, "-1", "many", "\u0663"])
async def test_an_invalid_total_counts_as_unknown(
    root: CountingRoot, ingests: Ingests, inventory: Inventory, total: str
) -> None:
    directory = begin(root, "one", f"k8s.io/1/layer-{DIGEST}")
    (directory / "total").write_text(total)
    ingests.scan(root)
    assert inventory.partials[DIGEST] == PartialStatus(5, 0)
