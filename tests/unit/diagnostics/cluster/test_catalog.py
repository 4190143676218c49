import pytest
from msgspec.structs import replace

from fakes.reporting_members import held_image
from spegel_gossip.diagnostics.cluster.catalog import ClusterCatalog, select
from spegel_gossip.oci.filters import ContentFilter

AMD, ARM = held_image(1), held_image(1, platform="linux/arm64")


def rows(*inventories, wanted=1, filters=()):
    """Return the catalog of a cluster. Each inventory lists the images of one node."""
    catalog = ClusterCatalog()
    for number, images in enumerate(inventories):
        catalog.add(images, node=f"n{number}", zone="")
    return sorted(catalog.rows(ContentFilter.make(filters), lambda _: wanted), key=lambda row: row["name"])


def test_each_node_is_one_copy_under_whichever_names_it_has():
    listed = rows([held_image(1, "v1"), held_image(1, "v2")], [held_image(1, "")])

    assert [(row["name"][-2:], row["copies"]) for row in listed] == [("v1", 2), ("v2", 2)]


def test_warm_copies_are_counted_even_without_their_base_layers():
    warm = replace(AMD, is_warm=True)

    (row,) = rows([AMD], [warm], [replace(warm, is_complete=False)])

    assert (row["copies"], row["warm"]) == (2, 2)


def test_a_tag_with_two_digests_has_two_rows():
    assert [row["copies"] for row in rows([AMD], [replace(AMD, digest=held_image(2).digest)])] == [1, 1]


@pytest.mark.parametrize(
    ("copies", "wanted", "risk"),
    [
        ([AMD, AMD], 2, ""),
        ([AMD, AMD], 3, "2 of 3 copies"),
        ([AMD, held_image(1, is_complete=False)], 1, "single copy"),
        ([AMD, AMD, ARM], 1, "single copy for linux/arm64"),
        ([held_image(1, is_complete=False)], 1, "no complete copy"),
    ],
)
def test_the_risk_says_which_copies_an_image_lacks(copies, wanted, risk):
    assert [row["risk"] for row in rows(*([copy] for copy in copies), wanted=wanted)] == [risk]


def test_filtered_and_invalid_names_from_other_nodes_are_not_listed():
    assert rows([AMD, held_image(2, "not a tag")], filters=["app-1"]) == []


TAGGED, UNTAGGED = held_image(1, "v1"), held_image(2, "")


@pytest.mark.parametrize(
    ("pattern", "found"),
    [
        pytest.param("", [TAGGED, UNTAGGED], id="no pattern"),
        pytest.param("team/*:V1", [TAGGED], id="a wildcard, in any case"),
        pytest.param("docker://registry.example", [TAGGED, UNTAGGED], id="a transport is ignored"),
        pytest.param("000", [], id="a digest is not searched for plain text"),
        pytest.param(f"app-1@{TAGGED.digest}", [TAGGED], id="a digest is searched on request"),
        pytest.param("[", [], id="a broken wildcard is plain text"),
    ],
)
def test_a_pattern_selects_the_images_whose_name_contains_it(pattern, found):
    selected = select({"images": rows([TAGGED, UNTAGGED])}, pattern)

    assert [row["digest"] for row in selected["images"]] == [image.digest for image in found]
    assert selected["total"] == len(found)


NEW = held_image(2).digest
MOVED = f"tag moved to {NEW[7:19]}, which has no complete copy"


@pytest.mark.parametrize(
    ("others", "risk"),
    [
        ([replace(ARM, digest=NEW, tag_version=9)], f"{MOVED} for linux/amd64"),
        ([replace(ARM, digest=NEW, tag_version=9), replace(AMD, digest=NEW, tag="other")], ""),
        ([replace(ARM, digest=NEW, tag_version=4)], ""),
        ([replace(AMD, moved_to=NEW, tag_version=9)], MOVED),
    ],
    ids=["only for another platform", "for both platforms", "and back", "and was removed"],
)
def test_copies_are_no_cover_once_their_tag_has_moved(others, risk):
    old = replace(AMD, tag_version=5)

    listed = rows([old], [old], *([image] for image in others))

    assert [row["risk"] for row in listed if row["digest"] == AMD.digest] == [risk]
