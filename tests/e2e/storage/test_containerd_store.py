import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from zlib import crc32

import pytest
import trio

from e2e.storage.containerd_bench import ContainerdBench, config_of, ctr
from integration.stores.conformance import MIB, WAIT_TIMEOUT, StoreConformance, content_of, read_all, root_of
from lab import images
from lab.absent import not_run
from lab.cluster import Lab, missing_for_lab
from lab.containerd import BOTH, ContainerdMissingError
from spegel_gossip.interfaces.content import BlobRemoved, ContentNotFoundError, PartialChanged
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName

STORE_WITHOUT_ROOT = Path(__file__).with_name("store_without_root.py")
CONTAINERD_VERSIONS = BOTH
DIFFERS_BY_VERSION = True


@pytest.fixture(scope="module")
def one_node(containerd_version: str) -> Iterator[Lab]:
    reason = missing_for_lab()
    if reason is not None:
        not_run(reason)
    try:
        lab = Lab(nodes=1, containerd=containerd_version)
    except ContainerdMissingError as error:
        not_run(str(error))
    with lab:
        yield lab


@pytest.fixture
async def bench(
    request: pytest.FixtureRequest, one_node: Lab, tmp_path: Path, nursery: trio.Nursery
) -> AsyncIterator[ContainerdBench]:
    containerd = one_node.nodes[0].containerd
    containerd.begin_start()
    await trio.to_thread.run_sync(containerd.wait_ready)
    bench = ContainerdBench(
        containerd, crc32(request.node.name.encode()), tmp_path, config_of(containerd, tmp_path)
    )
    # containerd collects garbage 0.1 s after it starts, unless it has already done so. Collect now, so that
    # content which a test ingests without a lease is not deleted.
    await bench.collect()
    nursery.start_soon(bench.store.run, bench.observer.emit)
    await bench.observer.until(lambda: bench.store.availability().is_connected)
    yield bench
    bench.end()


class TestContainerdStore(StoreConformance):
    """Runs the store conformance tests on containerd's content store."""


def named(bench: ContainerdBench, what: str) -> TagName:
    return TagName("registry.test", f"{what}-{bench.seed}", "v1")


async def test_a_pull_in_progress_is_a_partial_that_can_be_tailed(
    bench: ContainerdBench, one_node: Lab
) -> None:
    node, observer = one_node.nodes[0], bench.observer
    artifact = images.image(bench.seed, [8 * MIB])
    layer = next(Digest.parse(one.digest) for one in artifact.blobs if one.size == 8 * MIB)
    reference = one_node.registry.push(artifact, f"slow-{bench.seed}")
    node.namespace.limit_bandwidth(50)
    pull = node.containerd.begin_pull(reference, log=bench.directory / "pull.log")
    try:
        await observer.until(lambda: layer in observer.partials and observer.partials[layer].offset >= MIB)
        partial = await bench.store.open_partial(layer)
        assert partial.status.total == 8 * MIB
        tailed = b""
        with trio.fail_after(WAIT_TIMEOUT):
            while len(tailed) < 8 * MIB:
                tailed += os.pread(partial.fileno(), 8 * MIB, len(tailed))
                await trio.sleep(0.02)
    finally:
        await trio.to_thread.run_sync(pull.wait)
        node.namespace.lift_bandwidth_limit()

    assert pull.returncode == 0
    assert layer.matches(tailed)
    await partial.aclose()
    await observer.until(lambda: layer in observer.blobs and layer not in observer.partials)
    await observer.until(lambda: TagName.parse(reference) in observer.tags)
    changes = [
        event for event in observer.events if isinstance(event, PartialChanged) and event.digest == layer
    ]
    offsets = [event.status.offset for event in changes]
    assert offsets == sorted(offsets)
    assert len(offsets) >= 4


async def test_changes_made_while_disconnected_are_found_on_reconnect(bench: ContainerdBench) -> None:
    observer = bench.observer
    kept, gone, late = (named(bench, what) for what in ("kept", "gone", "late"))
    await bench.put_image(images.image(bench.seed), kept)
    await bench.put_image(images.image(bench.seed + 1), gone)
    await observer.until(lambda: {kept, gone} <= observer.tags.keys())

    await bench.hide_socket()
    await observer.until(lambda: "does not exist" in bench.store.availability().reason)
    await bench.remove_image(gone)
    await bench.put_image(images.image(bench.seed + 2), late)
    # Deletions are visible on disk. New content is ignored until containerd reports its namespace.
    await observer.until(lambda: gone not in observer.tags)
    assert {kept, late} & observer.tags.keys() == {kept}

    bench.show_socket()
    await observer.until(lambda: late in observer.tags)
    assert gone not in observer.tags
    assert kept in observer.tags
    assert observer.blobs == bench.store.blobs()


async def test_a_hung_containerd_is_detected_and_content_is_still_served(bench: ContainerdBench) -> None:
    artifact = images.image(bench.seed)
    await bench.put_image(artifact, named(bench, "held"))
    await bench.observer.until(lambda: named(bench, "held") in bench.observer.tags)
    pid = bench.pid()

    os.kill(pid, signal.SIGSTOP)
    try:
        await bench.observer.until(lambda: not bench.store.availability().is_connected)
        assert "not responding" in bench.store.availability().reason
        assert await read_all(bench.store, root_of(artifact)) == content_of(artifact.root)
    finally:
        os.kill(pid, signal.SIGCONT)

    await bench.observer.until(lambda: bench.store.availability().is_connected)


async def test_a_blob_lost_on_disk_is_withdrawn_when_requested(
    bench: ContainerdBench,
) -> None:
    artifact = images.image(bench.seed)
    layer = Digest.parse(artifact.blobs[-1].digest)
    await bench.put_image(artifact, named(bench, "damaged"))
    await bench.observer.until(lambda: named(bench, "damaged") in bench.observer.tags)

    # Truncating the file creates and removes nothing, so the damage is found only when serving it.
    os.truncate(bench.containerd.blob_path(str(layer)), 10)

    with pytest.raises(ContentNotFoundError):
        await bench.store.open(layer)
    await bench.observer.until(lambda: named(bench, "damaged") not in bench.observer.tags)
    assert BlobRemoved(layer) in bench.observer.events
    assert layer not in bench.store.blobs()


async def test_content_of_another_namespace_is_ignored(bench: ContainerdBench) -> None:
    data, ours = os.urandom(5_000), os.urandom(5_000)
    digest = Digest.of(data)
    await bench.put_blob(data, namespace="other")
    await bench.put_blob(ours)
    await bench.observer.until(lambda: Digest.of(ours) in bench.observer.blobs)

    assert bench.containerd.blob_path(str(digest)).exists()
    assert digest not in bench.store.blobs()
    with pytest.raises(ContentNotFoundError):
        await bench.store.open(digest)
    with pytest.raises(ContentNotFoundError):
        await bench.store.open_partial(digest)


async def test_only_names_with_a_tag_are_tags(bench: ContainerdBench) -> None:
    artifact = images.image(bench.seed)
    name = named(bench, "named")
    await bench.put_image(artifact, name)
    # The CRI plugin creates these names in addition to the tag.
    for alias in (f"registry.test/{name.repository}@{artifact.root.digest}", artifact.root.digest):
        await ctr(bench.containerd, "images", "tag", str(name), alias)
    await ctr(bench.containerd, "images", "tag", str(name), f"index.docker.io/library/alias-{bench.seed}:v2")

    alias_name = TagName("docker.io", f"library/alias-{bench.seed}", "v2")
    await bench.observer.until(lambda: alias_name in bench.observer.tags)
    ours = [tag for tag, news in bench.observer.tags.items() if news.target.digest == root_of(artifact)]
    assert sorted(ours) == sorted([name, alias_name])


async def test_without_its_content_root_a_store_reads_through_containerd(bench: ContainerdBench) -> None:
    artifact = images.image(bench.seed, [6 * MIB])
    layer = next(one for one in artifact.blobs if one.size == 6 * MIB)
    name = named(bench, "rootless")
    await bench.put_image(artifact, name)
    ingest = await bench.begin_ingest(Digest.of(b"never finished"), 2 * MIB)
    await ingest.write(bytes(MIB))
    await bench.observer.until(lambda: Digest.of(b"never finished") in bench.observer.partials)

    # In a mount namespace where the content root is an empty directory, as in a pod without the volume.
    hidden = f"mount -t tmpfs none {bench.containerd.root} && exec {sys.executable} {STORE_WITHOUT_ROOT} "
    arguments = f"{bench.containerd.socket} {bench.containerd.root} {name} {layer.digest}"
    done = await trio.run_process(["unshare", "-m", "sh", "-c", hidden + arguments], capture_stdout=True)

    seen = json.loads(done.stdout)
    assert "mount the directory" in seen["reason"]
    assert seen["is_readable"]
    assert seen["tag"] == artifact.root.digest
    assert (seen["has_file"], seen["digest"]) == (False, layer.digest)
    assert seen["partials"][str(Digest.of(b"never finished"))] == [MIB, 2 * MIB]
    await ingest.abort()
