"""How `serve` names and verifies the images in layouts that other programs wrote."""

import json
from pathlib import Path

import pytest
import trio

from lab import images
from spegel_gossip.cli.serve import ANY_REGISTRY, ServedLayout
from spegel_gossip.interfaces.content import ContentNotFoundError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName

IMAGE = images.image(51)


def layout_of(tmp_path: Path, *names: str | None) -> Path:
    """Write a layout as another program would, with no blob marked as verified."""
    entries = [
        IMAGE.root.descriptor(annotations={} if name is None else {"org.opencontainers.image.ref.name": name})
        for name in names
    ]
    for blob in (*IMAGE.manifests, *IMAGE.blobs):
        path = tmp_path / "blobs" / blob.digest.replace(":", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"".join(blob.chunks()))
    (tmp_path / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": entries}))
    (tmp_path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    return tmp_path


@pytest.mark.parametrize(
    ("name", "asked"),
    [
        ("busybox:1.36", "library/busybox:1.36"),
        ("busybox:1.36", "busybox:1.36"),
        ("busybox:1.36", "docker.io/library/busybox:1.36"),
        ("docker.io/library/busybox:1.36", "busybox:1.36"),
        ("docker.io/library/busybox:1.36", "docker.io/busybox:1.36"),
        ("ghcr.io/team/app:v1", "team/app:v1"),
        ("ghcr.io/team/app:v1", "ghcr.io/team/app:v1"),
        ("team/app:v1", "team/app:v1"),
        ("busybox", "busybox:latest"),
        ("1.36", "whatever/it/is:1.36"),
        (None, "whatever/it/is:latest"),
    ],
)
async def test_an_image_is_found_by_every_name_that_a_client_may_use(
    tmp_path: Path, name: str | None, asked: str
) -> None:
    served = ServedLayout(layout_of(tmp_path, name))

    repository, _, tag = asked.rpartition(":")
    found = await served.resolve(TagName(ANY_REGISTRY, repository, tag))

    assert str(found.target.digest) == IMAGE.root.digest
    assert tag in await served.tags_of(ANY_REGISTRY, repository)


async def test_another_tag_or_repository_is_not_found(tmp_path: Path) -> None:
    served = ServedLayout(layout_of(tmp_path, "busybox:1.36"))

    for repository, tag in (("busybox", "1.37"), ("other", "1.36"), ("busybox", "latest")):
        with pytest.raises(ContentNotFoundError):
            await served.resolve(TagName(ANY_REGISTRY, repository, tag))


@pytest.mark.parametrize("name", ["busybox:1.36", "1.36", None])
async def test_a_request_for_one_registry_gets_no_image_of_another(tmp_path: Path, name: str | None) -> None:
    # As containerd does with a mirror: `GET /v2/library/busybox/manifests/1.36?ns=ghcr.io`.
    served = ServedLayout(layout_of(tmp_path, name))

    for repository, tag in (("library/busybox", "1.36"), ("team/app", "1.36"), ("team/app", "latest")):
        with pytest.raises(ContentNotFoundError):
            await served.resolve(TagName("ghcr.io", repository, tag))
        assert await served.tags_of("ghcr.io", repository) == set()
    if name == "busybox:1.36":
        assert await served.tags_of("docker.io", "library/busybox") == {"1.36"}
        await served.resolve(TagName("docker.io", "library/busybox", "1.36"))


async def test_an_invalid_tag_is_not_listed(tmp_path: Path) -> None:
    served = ServedLayout(layout_of(tmp_path, "my image", "v1"))

    assert await served.tags_of(ANY_REGISTRY, "app") == {"v1"}
    assert served.listed() == ["any-name:v1"]


def test_an_image_of_two_registries_is_listed_once(tmp_path: Path) -> None:
    # As buildah writes archives for docker.
    served = ServedLayout(layout_of(tmp_path, "docker.io/team/app:v1", "localhost/team/app:v1"))

    assert served.listed() == ["team/app:v1"]


async def test_unverified_blobs_are_verified_on_demand(tmp_path: Path, nursery: trio.Nursery) -> None:
    served = ServedLayout(layout_of(tmp_path, "app:v1"))
    layer = Digest.parse(IMAGE.blobs[-1].digest)
    sizes: list[int] = []

    async def ask() -> None:
        sizes.append(await served.size(layer))

    async def ignore(event: object) -> None:
        pass

    nursery.start_soon(served.run, ignore)
    async with trio.open_nursery() as asking:
        for _ in range(10):
            asking.start_soon(ask)

    assert sizes == [IMAGE.blobs[-1].size] * 10


async def test_the_index_is_read_once_per_change(tmp_path: Path) -> None:
    served = ServedLayout(layout_of(tmp_path, "app:v1"))
    read: list[object] = []
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(trio.to_thread.run_sync, lambda: read.append(served.names()))
    assert read == [read[0]] * 10

    layout_of(tmp_path, "app:v1", "app:v2")
    assert served.listed() == ["library/app:v1", "library/app:v2"]
    assert served.names() is served.names()
