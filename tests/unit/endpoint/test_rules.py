import pytest

from spegel_gossip.endpoint.rules import FilteredError, OutOfScopeError, check_name
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import TagName

LAYER = Digest.of(b"a layer")
SECRET = ContentFilter.make(["secret", ":dev$"])


def check(repository: str, reference: Digest | TagName, scope: Reach | None = None) -> None:
    check_name("ghcr.io", repository, reference, filters=SECRET, scope=scope)


def test_a_refusal_names_the_setting_and_the_image() -> None:
    with pytest.raises(
        FilteredError, match=r"^--registry-filter secret excludes this image: ghcr\.io/team/secret$"
    ):
        check("team/secret", LAYER)


def test_a_tag_filter_excludes_only_tags() -> None:
    with pytest.raises(FilteredError, match=r": ghcr\.io/team/app:dev$"):
        check("team/app", TagName("ghcr.io", "team/app", "dev"))
    check("team/app", LAYER)


def test_repository_scope_allows_only_referenced_digests() -> None:
    scope = Reach()
    scope.add("ghcr.io", "team/app", [LAYER])
    check("team/app", LAYER, scope)
    with pytest.raises(OutOfScopeError, match=r"no image of ghcr\.io/team/other on this node references"):
        check("team/other", LAYER, scope)
