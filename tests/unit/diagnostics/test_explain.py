import pytest

from spegel_gossip.diagnostics.explain import images_for
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Manifest, ManifestKind
from spegel_gossip.oci.media_type import OCI_INDEX, OCI_MANIFEST
from spegel_gossip.oci.platforms import parse_platform


@pytest.mark.parametrize(
    ("machine", "pulled"),
    [
        ("x86_64", ["linux/amd64"]),
        ("armv6l", ["linux/arm/v6"]),
        ("loongarch64", ["linux/loong64"]),
        ("vax", ["windows/amd64", "linux/amd64", "linux/arm/v6", "linux/arm/v7"]),
    ],
)
def test_an_index_is_explained_for_the_platform_of_this_machine(machine: str, pulled: list[str]) -> None:
    names = ["windows/amd64", "linux/amd64", "linux/arm/v6", "linux/arm/v7", "linux/loong64"]
    entries = tuple(
        IndexEntry(Descriptor(Digest.of(name.encode()), 1, OCI_MANIFEST), parse_platform(name))
        for name in names
    )
    index = Manifest(ManifestKind.INDEX, OCI_INDEX, manifests=entries)
    assert [str(entry.platform) for entry in images_for(machine, index)] == pulled
