from dataclasses import replace
from itertools import permutations

import pytest

from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.tag_policy import NEVER, TagPolicy
from spegel_gossip.resolving.candidates import Candidate, choose

A, B = Digest.of(b"a"), Digest.of(b"b")
HELD = Candidate(A)
CONFIRMED = Candidate(A, 2_000)
PRESUMED = Candidate(A, 2_000, is_presumed=True)
OLD_IMPORT, NEW_IMPORT = Candidate(B, rank=1_000), Candidate(B, rank=3_000)


@pytest.mark.parametrize(
    ("candidates", "best"),
    [
        ([HELD, CONFIRMED, NEW_IMPORT], CONFIRMED),
        ([CONFIRMED, Candidate.of_tag_record(B, 3.0)], Candidate(B, 3_000, is_presumed=True)),
        ([HELD, Candidate.of_tag_record(B, 0.0)], HELD),
        ([HELD, OLD_IMPORT, NEW_IMPORT], NEW_IMPORT),
        ([PRESUMED, OLD_IMPORT], PRESUMED),
        ([PRESUMED, NEW_IMPORT], NEW_IMPORT),
        ([replace(PRESUMED, digest=B), OLD_IMPORT], OLD_IMPORT),
    ],
)
def test_the_best_candidate_does_not_depend_on_the_order_of_arrival(candidates, best):
    assert {choose(order)[0] for order in permutations(candidates)} == {best}


def test_a_policy_drops_the_candidates_that_are_too_old_or_undated():
    undated, old, recent, newest = (Candidate.of_tag_record(A, at) for at in (0.0, 50.0, 95.0, 99.0))
    known = [undated, old, recent, newest]

    assert choose(known) == [newest, recent, old, undated]
    assert choose(known, TagPolicy(10.0), 100.0) == [newest, recent]
    assert choose(known, NEVER, 100.0) == []
