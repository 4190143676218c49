from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Manifest, ManifestKind, Platform
from spegel_gossip.oci.media_type import OCI_INDEX, OCI_MANIFEST, OCTET_STREAM
from spegel_gossip.oci.walk import all_entries, image_entries, walk
from spegel_gossip.oci.wholeness import MAX_DEPTH, MAX_MANIFESTS_VISITED

IMAGE = Manifest(ManifestKind.IMAGE, OCI_MANIFEST)
V6, V7 = Platform("linux", "arm", "v6"), Platform("linux", "arm", "v7")


def digest(name):
    return Digest.of(str(name).encode())


def entry(name, platform=None, *, media_type=OCI_MANIFEST, is_attestation=False):
    return IndexEntry(Descriptor(digest(name), 1, media_type), platform, is_attestation)


def index(*entries):
    return Manifest(ManifestKind.INDEX, OCI_INDEX, manifests=entries)


async def visits(manifests, follow=all_entries):
    by_digest = {digest(name): manifest for name, manifest in manifests.items()}

    async def read(wanted):
        return by_digest.get(wanted)

    return await walk(digest(next(iter(manifests))), read, follow)


async def test_entries_follow_their_index_in_order_and_an_absent_one_is_listed():
    found = await visits(
        {"root": index(entry("inner"), entry("absent")), "inner": index(entry("a")), "a": IMAGE}
    )

    assert [(visit.digest, len(visit.path), visit.manifest is not None) for visit in found] == [
        (digest("root"), 0, True),
        (digest("inner"), 1, True),
        (digest("a"), 2, True),
        (digest("absent"), 1, False),
    ]


async def test_a_manifest_is_visited_once_for_each_of_its_platforms():
    found = await visits({"root": index(entry("a", V6), entry("a", V7), entry("a", V6)), "a": IMAGE})

    assert [visit.platform for visit in found] == [None, V6, V7]


async def test_layers_are_never_entered_and_attestations_only_on_request():
    image = {"root": index(entry("layer", media_type=OCTET_STREAM), entry("sbom", is_attestation=True))}

    assert [visit.digest for visit in await visits(image)] == [digest("root"), digest("sbom")]
    assert [visit.digest for visit in await visits(image, image_entries)] == [digest("root")]


async def test_a_walk_that_reaches_a_limit_ends_with_an_unread_visit():
    deep = {level: index(entry(level + 1)) for level in range(2 * MAX_DEPTH)}
    names = range(2 * MAX_MANIFESTS_VISITED)
    wide = {"root": index(*map(entry, names))} | dict.fromkeys(names, IMAGE)

    for image, read in ((deep, MAX_DEPTH + 1), (wide, MAX_MANIFESTS_VISITED)):
        assert [visit.manifest is not None for visit in await visits(image)] == [True] * read + [False]
