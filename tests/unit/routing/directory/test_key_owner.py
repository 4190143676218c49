import random

import pytest

from spegel_gossip.interfaces.keys import PackedKey, pack_key
from spegel_gossip.interfaces.routing import Purge
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.codec import decode_untrusted, encode_response_within
from spegel_gossip.routing.directory.hedged_lookup import view_of
from spegel_gossip.routing.directory.key_owner import KeyOwner
from spegel_gossip.routing.directory.membership import RingChange, RingHistory, Roster
from spegel_gossip.routing.directory.messages import (
    MAX_HOLDERS_ANSWERED,
    Advertise,
    KeyResult,
    LookupKey,
    LookupPurpose,
    LookupResponse,
    Record,
    RecordKind,
)
from spegel_gossip.swim.names import name_hash

BLOB = pack_key(Digest.of(b"blob"))
TAG = pack_key(TagName("docker.io", "library/nginx", "latest"))
OLD, NEW = pack_key(Digest.of(b"old")), pack_key(Digest.of(b"new"))
UNIX_MS = 1_700_000_000_000


def owner_with(*records: tuple[str, str, Record], purge: Purge | None = None) -> KeyOwner:
    """Return a sole owner that has received these (holder, zone, record) advertisements."""
    owner = KeyOwner(Roster("owner", 1, ""), RingHistory(), lambda _tag: purge, rng=random.Random(1))
    owner.ring_changed(RingChange(Ring(), Ring.of({"owner": ""})), now=0.0)
    for name, zone, record in records:
        owner.member_alive(name, 1, zone, now=0.0, is_new_boot=False)
        owner.advertised(name, Advertise(0, 1, 0, (record,)), now=0.0)
    return owner


def ask(owner: KeyOwner, key: PackedKey, *, requester: str = "owner", now: float = 0.0) -> KeyResult:
    queried = LookupKey(key, view_of(("owner",)))
    return owner.answer(queried, LookupPurpose.READ, requester, ("owner",), None, now)


def blob(kind: int = RecordKind.COMPLETE, size: int = 5) -> Record:
    return Record(BLOB, kind, 1, size)


def tagged(digest: PackedKey, observed_at_ms: int) -> Record:
    return Record(TAG, RecordKind.COMPLETE, 1, 5, digest, observed_at_ms)


def hashes(*names: str) -> set[int]:
    return {name_hash(name) for name in names}


def test_records_of_unknown_kinds_are_omitted() -> None:
    answer = ask(owner_with(("a", "", blob()), ("b", "", blob(2)), ("c", "", blob(99))), BLOB)
    assert set(answer.holders) == hashes("a")
    assert answer.size == 5


def test_the_requester_is_omitted_from_the_holders() -> None:
    answer = ask(owner_with(("a", "", blob()), ("b", "", blob())), BLOB, requester="a")
    assert set(answer.holders) == hashes("b")


def test_holders_in_the_requesters_zone_come_first() -> None:
    many = [(f"far-{number}", "z2", blob()) for number in range(100)]
    near = [(f"near-{number}", "", blob()) for number in range(10)]
    answer = ask(owner_with(*many, *near), BLOB)
    assert len(answer.holders) == MAX_HOLDERS_ANSWERED
    assert set(answer.holders[:10]) == hashes(*(name for name, _, _ in near))


def test_a_tag_resolves_to_its_newest_digest() -> None:
    owner = owner_with(
        ("a", "", tagged(OLD, 1_000)), ("b", "", tagged(OLD, 1_000)), ("c", "", tagged(NEW, 2_000))
    )
    answer = ask(owner, TAG)
    assert (answer.digest, answer.observed_at_ms, set(answer.holders)) == (NEW, 2_000, hashes("c"))


def test_all_holders_of_the_newest_digest_are_listed() -> None:
    owner = owner_with(("a", "", tagged(NEW, 0)), ("c", "", tagged(NEW, 2_000)))
    assert set(ask(owner, TAG).holders) == hashes("a", "c")


def test_without_timestamps_the_most_common_digest_wins() -> None:
    owner = owner_with(("a", "", tagged(OLD, 0)), ("b", "", tagged(NEW, 0)), ("c", "", tagged(NEW, 0)))
    assert ask(owner, TAG).digest == NEW


def test_the_requesters_own_record_can_be_the_newest() -> None:
    owner = owner_with(("a", "", tagged(OLD, 1_000)), ("b", "", tagged(NEW, 2_000)))
    answer = ask(owner, TAG, requester="b")
    assert (answer.digest, answer.holders) == (NEW, ())


def test_a_purge_hides_the_tag_records_up_to_its_time() -> None:
    held = ("a", "", Record(TAG, RecordKind.COMPLETE, 1, 5, OLD, UNIX_MS))

    assert ask(owner_with(held, purge=Purge(UNIX_MS, 0, 0)), TAG).digest is None
    assert ask(owner_with(held, purge=Purge(UNIX_MS - 1, 0, 0)), TAG).digest == OLD


@pytest.mark.parametrize("max_bytes", [1_000, 200])
def test_a_response_counts_the_holders_that_it_omits(max_bytes: int) -> None:
    answer = ask(owner_with(*((f"n{number}", "", blob()) for number in range(80))), BLOB)

    response = decode_untrusted(encode_response_within(LookupResponse(1, 1, (answer,)), max_bytes))

    assert isinstance(response, LookupResponse)
    assert [len(one.holders) + one.omitted for one in response.answers] == [80]
