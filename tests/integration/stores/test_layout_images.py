"""Finding the top-level images in the `index.json` files that other programs write."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from lab import images
from spegel_gossip.cli.layouts import find_image
from spegel_gossip.cli.serve import ANY_REGISTRY, ServedLayout
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentNotFoundError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.stores.layout.directory import LayoutDirectory

INDEX = images.index(61)
OTHER = images.image(62)
REFERENCE = Reference.parse("registry.example.com/team/app:v2")


def named(blob: images.Blob, name: str) -> Mapping[str, object]:
    return blob.descriptor(annotations={"org.opencontainers.image.ref.name": name})


def layout_of(path: Path, entries: Iterable[object]) -> Path:
    for blob in (*INDEX.manifests, *INDEX.blobs, *OTHER.manifests, *OTHER.blobs):
        file = path / "blobs" / blob.digest.replace(":", "/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"".join(blob.chunks()))
    (path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (path / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": list(entries)}))
    return path


PLATFORMS = json.loads(INDEX.root.head)["manifests"]


@pytest.mark.parametrize("root", [INDEX.root.descriptor(), named(INDEX.root, "v1")])
async def test_platforms_beside_their_index_are_part_of_it(tmp_path: Path, root: object) -> None:
    # As oras copies an image.
    layout = layout_of(tmp_path, [*PLATFORMS, root])

    assert str(find_image(layout, REFERENCE, None).target.digest) == INDEX.root.digest
    assert len(ServedLayout(layout).listed()) == 1
    # A single platform can still be selected by its digest.
    arm64 = INDEX.manifests[1].digest
    assert str(find_image(layout, REFERENCE, arm64).target.digest) == arm64


async def test_an_index_of_platforms_alone_is_the_image(tmp_path: Path) -> None:
    layout = layout_of(tmp_path, PLATFORMS)
    content = (layout / "index.json").read_bytes()

    assert find_image(layout, REFERENCE, None).target.digest == Digest.of(content)
    served = ServedLayout(layout)
    assert served.listed() == ["any-name:latest"]
    found = await served.resolve(TagName(ANY_REGISTRY, "team/app", "latest"))
    reader = await served.open(found.target.digest)
    assert await reader.read_at(0, reader.size) == content
    await reader.aclose()


def test_images_without_names_stay_images(tmp_path: Path) -> None:
    layout = layout_of(tmp_path, [INDEX.root.descriptor(), OTHER.root.descriptor()])

    with pytest.raises(ConfigError, match=OTHER.root.digest):
        find_image(layout, REFERENCE, None)


def test_a_bare_tag_matches_any_repository(tmp_path: Path) -> None:
    layout = layout_of(tmp_path, [named(INDEX.root, "v1"), named(OTHER.root, "v2")])

    assert str(find_image(layout, REFERENCE, None).target.digest) == OTHER.root.digest


@pytest.mark.parametrize(
    ("kept", "pushed"),
    [("ghcr.io/team/app:v2", "team/app:v2"), ("docker.io/library/nginx:1.27", "nginx:1.27")],
)
def test_an_image_is_found_by_its_name_in_another_registry(tmp_path: Path, kept: str, pushed: str) -> None:
    layout = layout_of(tmp_path, [named(INDEX.root, "ghcr.io/team/other:v2"), named(OTHER.root, kept)])

    found = find_image(layout, Reference.parse(f"registry.example.com/{pushed}"), None)

    assert str(found.target.digest) == OTHER.root.digest


def test_push_does_not_match_a_tag_of_another_repository(tmp_path: Path) -> None:
    # As `docker save app:v2 other:v1` writes them.
    full = {"io.containerd.image.name": "docker.io/library/app:v2", "org.opencontainers.image.ref.name": "v2"}
    layout = layout_of(tmp_path, [INDEX.root.descriptor(annotations=full), named(OTHER.root, "other:v1")])

    with pytest.raises(ConfigError, match="app:v2"):
        find_image(layout, REFERENCE, None)


async def test_serve_does_not_match_a_tag_of_another_repository(tmp_path: Path) -> None:
    full = {"io.containerd.image.name": "docker.io/library/app:v2", "org.opencontainers.image.ref.name": "v2"}
    served = ServedLayout(layout_of(tmp_path, [OTHER.root.descriptor(annotations=full)]))

    with pytest.raises(ContentNotFoundError):
        await served.resolve(TagName(ANY_REGISTRY, "team/nosuch", "v2"))
    assert served.listed() == ["library/app:v2"]


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"size": "7682"}, 'invalid size "7682"'),
        ({"digest": "sha256:1"}, "sha256:1"),
        ({"mediaType": 1}, "mediaType"),
    ],
)
def test_an_invalid_entry_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], change: Mapping[str, object], told: str
) -> None:
    layout = layout_of(tmp_path, [INDEX.root.descriptor(), {**OTHER.root.descriptor(), **change}])

    [fault] = LayoutDirectory(layout).read_index().faults
    assert told in fault
    assert str(find_image(layout, REFERENCE, None).target.digest) == INDEX.root.digest
    assert "entry 2" in capsys.readouterr().err
