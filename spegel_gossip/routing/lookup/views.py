"""Polls all owners of a key, for diagnostic commands."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import trio

from spegel_gossip.errors import DecodeError
from spegel_gossip.interfaces.keys import Key, PackedKey, pack_key, unpack_key_untrusted
from spegel_gossip.oci.digest import Digest
from spegel_gossip.routing.directory.engine import Directory
from spegel_gossip.routing.directory.hedged_lookup import LookupOutcome
from spegel_gossip.routing.directory.messages import KeyResult, LookupPurpose
from spegel_gossip.routing.lookup.queries import DirectoryClient

NO_ANSWER: Final = KeyResult(is_young=False, has_same_view=False)


@dataclass(frozen=True, slots=True)
class OwnerPoll:
    """The responses of all owners of a key. An ordinary lookup stops at the first useful one."""

    owners: tuple[str, ...]
    answers: Mapping[str, KeyResult]
    """The response of each owner that sent one, in the order of `owners`."""

    holders: list[str]
    """The sorted names of the nodes with a complete copy, this node too. A tag means its newest image."""

    total: int | None
    """The number of such nodes, which exceeds `holders` if the owners sent samples. None if it is unknown."""

    name_of: Callable[[int], str | None]
    """Maps the hash of a live member's name to the name."""

    @property
    def size(self) -> int:
        return max((answer.size for answer in self.answers.values()), default=0)

    def names(self, hashes: Iterable[int]) -> list[str]:
        return list(filter(None, map(self.name_of, hashes)))


async def poll_owners(key: Key, directory: Directory, directory_client: DirectoryClient) -> OwnerPoll:
    """Query all owners of a key concurrently, and collect the responses that arrive within one second."""
    packed = pack_key(key)
    owners = directory.owners(packed)
    results: dict[str, KeyResult] = {}

    async def query(owner: str) -> None:
        answer, outcome = await directory_client.query_owners(packed, (owner,), LookupPurpose.EXPLAIN)
        if outcome is not LookupOutcome.UNREACHABLE:
            results[owner] = answer

    async with trio.open_nursery() as nursery:
        for owner in owners:
            nursery.start_soon(query, owner)
    answers = {owner: results[owner] for owner in owners if owner in results}
    digest = newest_answer(answers.values()).digest
    current = [answer for answer in answers.values() if answer.digest == digest]
    holders = {directory.name_of(hashed) for answer in current for hashed in answer.holders}
    others = sorted(filter(None, holders - {directory.name}))
    record = directory.advertised(packed)  # owners omit the requester
    own = [directory.name] if record is not None and digest in {None, record.digest} else []
    total = _count_holders(current, listed=len(others))
    if total is not None:
        total += len(own)
    return OwnerPoll(owners, answers, sorted(others + own), total, directory.name_of)


def newest_answer(answers: Iterable[KeyResult]) -> KeyResult:
    """Return the response with a tag's newest digest, or `NO_ANSWER` if no response has a digest."""
    named = (answer for answer in answers if answer.digest is not None)
    return max(named, key=lambda answer: answer.observed_at_ms, default=NO_ANSWER)


def _count_holders(answers: Collection[KeyResult], *, listed: int) -> int | None:
    """Return how many nodes hold a key, given that the answers name `listed` of them."""
    if counts := [len(answer.holders) + answer.omitted for answer in answers if answer.omitted]:
        return max(listed, *counts)
    return listed if answers else None


def digest_of(packed: PackedKey | None) -> Digest | None:
    """Decode a digest received from a peer. Return None if it is missing or malformed."""
    try:
        digest = None if packed is None else unpack_key_untrusted(packed)
    except DecodeError:
        return None
    return digest if isinstance(digest, Digest) else None
