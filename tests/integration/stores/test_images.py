import pytest

from integration.stores.conformance import content_of, root_of
from lab import images as lab_images
from spegel_gossip.interfaces.content import Availability
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.stores.images import MAX_MANIFESTS_CACHED, Images, ManifestCache
from spegel_gossip.stores.inventory import ImageRecord, Inventory, digest_of_ref, tag_of

HEX = "ab" * 32
HUB = TagName("docker.io", "library/app", "v1")


class Desk:
    """An `Images` table with its inventory and manifest cache."""

    def __init__(self) -> None:
        self.inventory = Inventory(Availability(is_connected=True, is_readable=True))
        self.manifests = ManifestCache()
        self.images = Images(self.inventory, self.manifests)

    def hold(self, artifact: lab_images.Artifact) -> None:
        for blob in (*artifact.blobs, *artifact.manifests):
            self.inventory.add_blob(Digest.parse(blob.digest), blob.size)

    def read(self, artifact: lab_images.Artifact) -> None:
        contents = {Digest.parse(manifest.digest): content_of(manifest) for manifest in artifact.manifests}
        for digest in contents:
            self.manifests.get(digest, contents.__getitem__)

    def put(self, name: str, artifact: lab_images.Artifact, updated_at: float = 1.0) -> None:
        target = Descriptor(root_of(artifact), artifact.root.size, artifact.root.media_type)
        self.images.put(ImageRecord(name, target, updated_at))
        self.images.check(name)


@pytest.mark.parametrize(
    ("name", "tag"),
    [
        ("docker.io/library/nginx:1.27", TagName("docker.io", "library/nginx", "1.27")),
        ("index.docker.io/library/nginx:1.27", TagName("docker.io", "library/nginx", "1.27")),
        ("localhost:5000/a/b:c", TagName("localhost:5000", "a/b", "c")),
        (f"sha256:{HEX}", None),
        (f"docker.io/library/nginx@sha256:{HEX}", None),
        (f"docker.io/library/nginx:1.27@sha256:{HEX}", None),
        (f"import-2026-01-01@sha256:{HEX}", None),
        ("nginx", None),
        ("docker.io/Library/Nginx:1", None),
        ("", None),
    ],
)
def test_only_tagged_image_names_yield_a_tag(name: str, tag: TagName | None) -> None:
    assert tag_of(name) == tag


def test_the_digest_is_taken_from_the_end_of_a_ref() -> None:
    digest = Digest("sha256", HEX)

    assert digest_of_ref(f"k8s.io/1/layer-{digest}") == digest
    assert digest_of_ref(f"k8s.io/1/layer-{digest}0") is None
    assert digest_of_ref("k8s.io/1/upload") is None


@pytest.mark.parametrize("is_known", [True, False])
def test_a_web_page_in_response_to_a_held_digest_is_no_pull(is_known: bool) -> None:
    desk, image = Desk(), lab_images.image(1)
    desk.hold(image)
    name = f"docker.io/library/app@{root_of(image)}"
    if is_known:
        desk.put(name, image)
    before = dict(desk.inventory.images)

    desk.images.put(ImageRecord(name, Descriptor(root_of(image), 47, "text/html"), 2.0))

    assert len(before) == is_known
    assert desk.inventory.images == before


def test_the_newer_alias_wins_and_the_older_takes_over_after_its_removal() -> None:
    desk, old, new = Desk(), lab_images.image(1), lab_images.image(2)
    for artifact in (old, new):
        desk.hold(artifact)
        desk.read(artifact)
    desk.put("docker.io/library/app:v1", old, updated_at=1.0)
    desk.put("index.docker.io/library/app:v1", new, updated_at=2.0)
    assert desk.inventory.tags[HUB].target.digest == root_of(new)

    desk.images.remove("index.docker.io/library/app:v1")
    assert desk.inventory.tags[HUB].target.digest == root_of(old)

    desk.images.remove("docker.io/library/app:v1")
    assert HUB not in desk.inventory.tags


def test_an_image_with_unloaded_manifests_is_not_published() -> None:
    desk, artifact = Desk(), lab_images.index(1)
    desk.hold(artifact)
    desk.put("docker.io/library/app:v1", artifact)
    assert desk.images.unloaded() == ["docker.io/library/app:v1"]
    assert desk.images.affected_by([root_of(artifact)]) == ["docker.io/library/app:v1"]
    assert not desk.inventory.tags

    desk.read(artifact)
    assert desk.images.check("docker.io/library/app:v1")

    assert HUB in desk.inventory.tags
    assert desk.images.unloaded() == []


def test_only_images_that_depend_on_a_blob_are_rechecked() -> None:
    desk = Desk()
    base, derived = lab_images.derived_images(1, shared_layers=[0], own_layers=[0])
    for name, artifact in (("base", base), ("derived", derived)):
        desk.hold(artifact)
        desk.read(artifact)
        desk.put(f"docker.io/library/{name}:v1", artifact)
    shared = Digest.parse(base.blobs[-1].digest)
    own = Digest.parse(derived.blobs[-1].digest)

    assert sorted(desk.images.affected_by([shared])) == [
        "docker.io/library/base:v1",
        "docker.io/library/derived:v1",
    ]
    assert desk.images.affected_by([own]) == ["docker.io/library/derived:v1"]
    assert desk.images.affected_by([Digest("sha256", HEX)]) == []


def test_a_manifest_evicted_immediately_is_still_returned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Simulate eviction by other threads.
    monkeypatch.setattr("spegel_gossip.stores.images.MAX_MANIFESTS_CACHED", 0)
    image = lab_images.image(1).root

    assert ManifestCache().get(Digest.parse(image.digest), lambda _: content_of(image)).layers


def test_the_cache_of_manifests_is_bounded() -> None:
    cache = ManifestCache()
    first, *_ = digests = [Digest.of(number.to_bytes(4, "big")) for number in range(MAX_MANIFESTS_CACHED + 1)]
    reads: list[Digest] = []
    data = content_of(lab_images.image(1).root)

    def read(digest: Digest) -> bytes:
        reads.append(digest)
        return data

    for digest in (*digests, digests[-1], first):
        cache.get(digest, read)

    assert reads == [*digests, first]


def test_only_a_manifest_that_matches_its_digest_spares_other_readers_the_disk() -> None:
    image, other, cache = lab_images.image(1, [0]), lab_images.image(2, [0]), ManifestCache()
    root = root_of(image)

    cache.get(root, lambda _: content_of(other.root))
    assert cache.verified(root) is None

    cache.forget(root)
    repaired = cache.get(root, lambda _: content_of(image.root))
    assert cache.verified(root) is repaired
