from spegel_gossip.interfaces.keys import PackedKey, pack_key, token_of
from spegel_gossip.oci.digest import Digest
from spegel_gossip.ring.ring import Ring
from spegel_gossip.routing.directory.membership import COMPARE_BATCH, RingChange

KEYS = [pack_key(Digest.of(str(number).encode())) for number in range(3 * COMPARE_BATCH)]
MEMBERS = {f"node-{number}": "" for number in range(12)}
BEFORE = Ring.of(MEMBERS)
AFTER = Ring.of({**MEMBERS, "joiner": ""})


def gained(change: RingChange, keys: list[PackedKey]) -> dict[PackedKey, tuple[str, ...]]:
    return {key: handover.gained for key, handover in change.handovers_for(keys)}


def test_reassigned_keys_are_found_with_or_without_precomputation() -> None:
    ahead = RingChange(BEFORE, AFTER, keys=KEYS)
    slices = 1
    while ahead.compare_batch():
        slices += 1
    expected = {key: ("joiner",) for key in KEYS if "joiner" in AFTER.preference_list(token_of(key))}
    assert slices == 3
    assert gained(ahead, KEYS) == expected
    assert gained(RingChange(BEFORE, AFTER), KEYS) == expected


def test_keys_added_during_the_comparison_are_found() -> None:
    change = RingChange(BEFORE, AFTER, keys=KEYS[:10])
    change.compare_batch()
    assert gained(change, KEYS) == gained(RingChange(BEFORE, AFTER), KEYS)


def test_the_former_owner_is_reported() -> None:
    for key, handover in RingChange(BEFORE, AFTER).handovers_for(KEYS):
        assert set(handover.lost) == set(BEFORE.preference_list(token_of(key))) - set(
            AFTER.preference_list(token_of(key))
        )
