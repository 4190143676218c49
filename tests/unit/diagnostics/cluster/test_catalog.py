from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from fakes.reporting_members import held_image
from spegel_gossip.diagnostics.cluster.catalog import ClusterCatalog, select
from spegel_gossip.diagnostics.cluster.reports import PullerReport
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies

AMD, ARM = held_image(1), held_image(1, platform="linux/arm64")


def rows(*inventories, wanted=1, filters=(), pullers=(), is_partial=False):
    """Return the catalog of a cluster. Each inventory lists the images of one node."""
    catalog = ClusterCatalog(f"n{number}" for number in range(len(inventories)))
    for number, puller in enumerate(pullers):
        catalog.add_puller(puller, node=f"n{number}")
    for number, images in enumerate(inventories):
        catalog.add(images, node=f"n{number}", zone="")
    config = SimpleNamespace(
        content_filter=ContentFilter.make(filters),
        copies_wanted=lambda _: wanted,
        resolve_policies=ResolvePolicies(),
        tag_policies=TagPolicies(),
    )
    listed = catalog.rows(config, is_partial=is_partial)
    return sorted(listed, key=lambda row: row["name"])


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
        pytest.param(TAGGED.digest[-12:], [TAGGED], id="twelve digits are a digest"),
        pytest.param("[", [], id="a broken wildcard is plain text"),
    ],
)
def test_a_pattern_selects_the_images_whose_name_contains_it(pattern, found):
    selected = select({"images": rows([TAGGED, UNTAGGED])}, {"pattern": pattern})

    assert [row["digest"] for row in selected["images"]] == [image.digest for image in found]
    assert selected["total"] == len(found)


@pytest.mark.parametrize(
    ("platforms", "covers"),
    [(["", ""], ["covered", "none"]), (["", "linux/amd64"], ["partial"] * 2), ([""], ["partial"] * 2)],
    ids=["only layouts", "a node with pods", "a silent node"],
)
def test_pods_do_not_count_in_a_cluster_of_layouts(platforms, covers):
    images = [replace(AMD, gap="layout-only"), replace(held_image(2), gap="pods-only")]

    listed = rows(images, [], pullers=map(PullerReport, platforms))

    assert [row["cover"] for row in listed] == covers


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


def with_gap(gap, image=AMD, **fields):
    return replace(image, gap=gap, **fields)


@pytest.mark.parametrize(
    ("copies", "cover", "cause"),
    [
        ([AMD, AMD], "covered", ""),
        ([AMD, with_gap("private")], "none", "private"),
        ([AMD, with_gap("survey-pending")], "unknown", "survey-pending"),
        ([with_gap("known-logins")], "logins", "known-logins"),
        ([with_gap("")], "unknown", "old-release"),
        ([with_gap("from a later release")], "unknown", "old-release"),
        ([with_gap(""), replace(AMD, is_complete=False)], "covered", ""),
        ([AMD, with_gap("unassessed", is_warm=True)], "covered", ""),
        ([with_gap("publishing"), with_gap("unassessed", is_warm=True)], "unknown", "publishing"),
        ([AMD, with_gap("layout-tag")], "covered", ""),
        ([with_gap("private", is_complete=False)], "none", "incomplete"),
    ],
)
def test_the_worst_forecast_of_the_holders_counts(copies, cover, cause):
    (row,) = rows(*([copy] for copy in copies))

    assert (row["cover"], row["cause"]) == (cover, cause)
    assert bool(row["reason"]) == bool(row["remedy"]) == bool(cause)


def test_a_single_copy_is_not_a_lack_of_cover():
    listed = rows([AMD, with_gap("private", held_image(2))], [with_gap("private", held_image(2))])

    assert [(row["cover"], row["single_copy"]) for row in listed] == [("covered", True), ("none", False)]
    counts = select({"images": listed}, {})
    assert (counts["uncovered"], counts["single_copies"], counts["at_risk"]) == (1, 1, 2)


def test_a_member_that_has_not_answered_may_have_the_missing_copy():
    (row,) = rows([held_image(1, is_complete=False)], is_partial=True)

    assert row["cover"] == "unknown"


def test_an_import_hides_the_pulled_image_of_its_name():
    imported = with_gap("import", digest=NEW, is_unshared_import=True)

    assert [row["cause"] for row in rows([replace(AMD, tag_version=5)], [imported])] == ["import"] * 2


def test_a_moved_tag_has_the_cover_of_its_new_image():
    old, new = replace(AMD, tag_version=5), with_gap("private", digest=NEW, tag_version=9)

    assert [(row["cause"], row["moved_to"]) for row in rows([old], [new])] == [
        ("private", NEW),
        ("private", ""),
    ]


@pytest.mark.parametrize(
    ("image", "puller", "reason"),
    [
        (replace(AMD, other_platforms=("linux/arm64",)), PullerReport("linux/amd64"), ""),
        (AMD, PullerReport("linux/arm64"), ""),
        (
            replace(AMD, other_platforms=("linux/arm64",)),
            PullerReport("linux/arm64"),
            "no complete copy for linux/arm64",
        ),
        (AMD, PullerReport(gaps={"_default": ("bypass",)}), "pulls bypass the mirror on n0"),
        (AMD, PullerReport(gaps={"_default": ("bypass",), "registry.example": ()}), ""),
        (AMD, PullerReport(gaps={"_default": ("no-key", "undetected")}), ""),
        (
            replace(AMD, needs_key=True),
            PullerReport(gaps={"_default": ("no-key",)}),
            "the entry in hosts.toml has no key on n0",
        ),
        (
            replace(AMD, needs_outage=True),
            PullerReport(gaps={"registry.example": ("undetected",)}),
            "an outage would go undetected on n0",
        ),
    ],
)
def test_a_node_that_lacks_the_image_can_make_its_cover_partial(image, puller, reason):
    (row,) = rows([], [image], pullers=[puller])

    assert (row["cover"], row["reason"]) == ("partial" if reason else "covered", reason)


def test_a_digest_that_a_pod_uses_has_a_row_beside_an_idle_tag():
    listed = rows([replace(AMD, is_in_use=False)], [held_image(1, "")])

    assert [row["name"] for row in select({"images": listed}, {"in_use": "1"})["images"]] == [
        held_image(1, "").name
    ]


def test_a_member_that_another_cannot_reach_puts_every_promise_in_doubt():
    held = [AMD, with_gap("known-logins", held_image(2)), with_gap("private", held_image(3))]

    listed = rows([], held, pullers=[PullerReport(unreachable=("n1",))])

    assert [(row["cover"], row["reachable_cover"], row["reason"]) for row in listed] == [
        ("unknown", "covered", "the peer port fails on n1"),
        ("unknown", "logins", "the peer port fails on n1"),
        ("none", "none", "not public"),
    ]
