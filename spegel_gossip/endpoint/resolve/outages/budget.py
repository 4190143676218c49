"""A token bucket for the proofs of single repositories, which would otherwise flood an ailing registry.

Each probe and each test takes a token. A proof begins only if it can be finished, because half of one covers
no pull. The proof of a whole host is free, because it serves every pod. This module does no I/O.
"""

from __future__ import annotations

import math
from typing import Final

from spegel_gossip.endpoint.resolve.outages.evidence import FailureRun

BURST: Final = 90
"""Tokens in a full bucket, which lets four proofs run at once."""

REFILL_RATE: Final = 0.5
"""Tokens per second."""

MAX_PROOF_COST: Final = 22
"""Twelve probes, two tests, and four rounds of a watcher with a probe and a test each."""


class ProofBudget:
    def __init__(self) -> None:
        self._full_at = -math.inf
        self._reserved: dict[FailureRun, int] = {}
        """The tokens that each running proof may still need."""

    def has_room(self, now: float) -> bool:
        tokens = BURST - max(0.0, self._full_at - now) * REFILL_RATE
        return tokens - sum(self._reserved.values()) >= MAX_PROOF_COST

    def reserve(self, run: FailureRun, now: float) -> bool:
        """Return whether a proof may begin."""
        if has_room := self.has_room(now):
            self._reserved[run] = MAX_PROOF_COST
        return has_room

    def spend(self, run: FailureRun, now: float) -> None:
        """Take a token, unless the proof is free and so has no reservation."""
        if run in self._reserved:
            self._reserved[run] = max(0, self._reserved[run] - 1)
            self._full_at = max(self._full_at, now) + 1 / REFILL_RATE

    def release(self, run: FailureRun) -> None:
        self._reserved.pop(run, None)
