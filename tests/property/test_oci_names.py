from hypothesis import given
from hypothesis import strategies as st

from property.oci_names import digests, near_paths, tag_names
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.errors import InvalidReferenceError
from spegel_gossip.oci.reference import Reference, TagName


@given(digests)
def test_a_digest_round_trips(digest: Digest) -> None:
    assert Digest.parse(str(digest)) == digest


@given(st.binary(max_size=100), st.binary(max_size=100))
def test_only_the_same_bytes_match_a_digest(data: bytes, other: bytes) -> None:
    assert Digest.of(data).matches(other) == (data == other)


@given(tag_names)
def test_a_tag_name_round_trips(name: TagName) -> None:
    assert TagName.parse(str(name)) == name


@given(tag_names, st.none() | digests)
def test_a_reference_round_trips(name: TagName, digest: Digest | None) -> None:
    text = str(name) if digest is None else f"{name}@{digest}"
    reference = Reference.parse(text)

    assert Reference.parse(str(reference)) == reference
    assert reference.digest == digest
    if "/" in name.repository:
        assert reference.tag_name == name


@given(near_paths | st.text())
def test_parsing_a_name_raises_only_the_documented_errors(text: str) -> None:
    for parse in (Reference.parse, TagName.parse):
        try:
            parsed = parse(text)
        except InvalidReferenceError:
            continue
        assert str(parsed) == str(parse(str(parsed)))
