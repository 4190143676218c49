from __future__ import annotations

import pytest

from spegel_gossip.diagnostics.explain import _tag_versions, images_for
from spegel_gossip.interfaces.keys import pack_key
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import IndexEntry, Manifest, ManifestKind
from spegel_gossip.oci.media_type import OCI_INDEX, OCI_MANIFEST
from spegel_gossip.oci.platforms import parse_platform
from spegel_gossip.oci.reference import TagName
from spegel_gossip.routing.directory.messages import TagVersion
from spegel_gossip.routing.lookup.views import KeyView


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


def test_tag_versions_omit_unknown_members_and_malformed_digests():
    digest = Digest.of(b"v1")
    versions = TagVersion(pack_key(digest), 1500, (2, 9, 1)), TagVersion(b"\x01short", 0, (1,))
    tag = TagName.parse("registry.test/app:v1")
    view = KeyView(tag, (), (), 0, versions=versions, name_of={1: "a", 2: "b"}.get)

    assert _tag_versions(view) == [{"digest": str(digest), "observed_at": 1.5, "holders": ["a", "b"]}]
