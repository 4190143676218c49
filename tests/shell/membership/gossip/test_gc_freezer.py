from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from spegel_gossip.membership.gossip.driver import FREEZE_STEP, GcFreezer


@pytest.fixture
def frozen() -> Iterator[None]:
    yield
    gc.unfreeze()


def is_set_aside(kept: object) -> bool:
    # The freeze count is unreliable, because objects from other tests can be freed at any time.
    return not any(one is kept for one in gc.get_objects())


@pytest.mark.usefixtures("frozen")
def test_gc_is_frozen_on_growth_but_not_on_churn() -> None:
    long_lived = GcFreezer()
    early = [[0]]
    long_lived.freeze_if_grown(FREEZE_STEP - 1)
    assert not is_set_aside(early)

    long_lived.freeze_if_grown(FREEZE_STEP)
    assert is_set_aside(early)
    late = [[0]]

    for members in (1, FREEZE_STEP, 2 * FREEZE_STEP - 1):
        long_lived.freeze_if_grown(members)
    assert not is_set_aside(late)
    long_lived.freeze_if_grown(2 * FREEZE_STEP)
    assert is_set_aside(late)
