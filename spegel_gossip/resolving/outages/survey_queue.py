"""Decides which of a node's images need a survey, and sends the surveys at a pace that harms nobody.

Each registry has a queue, and `survey_turn` lets one node's queue run at a time. After a *miss*, which is a
response that a firewall counts or none at all, the whole cluster waits. The newest image goes first, but
names like those that have missed go last, because the repositories of a project are usually all public or all
private.

No node repeats a survey that another node has sent, because every result is a fact.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Final

import trio

from spegel_gossip.admission.names import can_make_images_public
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.oci.reference import Reference, repository_of
from spegel_gossip.probes.results import Contact
from spegel_gossip.resolving.outages.access import Access
from spegel_gossip.resolving.outages.shared_probes import ProbeRunner
from spegel_gossip.resolving.outages.survey import SurveyEnding, SurveyResult, SurveySender
from spegel_gossip.resolving.outages.survey_turn import RANK_BITS, Rivals, SurveyTurn
from spegel_gossip.util.bounded import BoundedTable

SURVEY_INTERVAL_MS: Final = 3_600_000
"""How long a refusal stands, and the age at which a pull renews what is known about its repository."""

SURVEY_RETRY_MS: Final = 600_000
"""Replaces `SURVEY_INTERVAL_MS` for a repository or a registry whose survey got no answer."""

SURVEY_SPACING: Final = 0.5
"""Seconds between two surveys, each of up to three requests. This leaves most of a rate limit to the pods."""

MISS_PAUSE: Final = 15.0
"""Replaces `SURVEY_SPACING` for each miss. It must exceed the time in which a firewall forgets one miss."""

RETRY_SHARE: Final = 0.25
"""A survey without an answer is repeated after this share of the time for which it has been failing."""

HEAD_START: Final = 2.0
"""Seconds that a node whose survey got no answer leaves to the others, because its route may be at fault."""

MAX_SURVEYED: Final = 4_096
"""At the limit, a registry's oldest survey is dropped, or a repository is probed again too early."""

_MAX_LIKENESS: Final = 7
_TIME_BITS: Final = RANK_BITS - _MAX_LIKENESS.bit_length()


@dataclass(slots=True)
class _Failing:
    """Backs off in proportion to a failure's age, so that a short outage is also followed by a short wait."""

    since: float = math.inf
    latest: float = -math.inf

    def record(self, at: float) -> None:
        self.since, self.latest = min(self.since, at), max(self.latest, at)

    @property
    def is_failing(self) -> bool:
        return self.since < math.inf

    @property
    def due_at(self) -> float:
        delay = (self.latest - self.since) * RETRY_SHARE
        return self.latest + min(max(delay, MISS_PAUSE), SURVEY_INTERVAL_MS / 1000)


@dataclass(slots=True, kw_only=True)
class SurveyRequest:
    image: Reference
    """A repository with a digest."""

    stored_at_ms: int

    asks_for_image: bool
    """Whether the image has cover only if it is public. Only such a survey is repeated until an answer."""

    follows_pull: bool
    """Whether the registry has just resolved a pull of the image."""

    is_stored: Callable[[], bool]

    failing: _Failing = field(default_factory=_Failing, init=False)
    unanswered: Fact | None = field(default=None, init=False)
    has_failed_here: bool = field(default=False, init=False)

    @property
    def subject(self) -> str:
        """What the survey renews, apart from the image."""
        return repository_of(self.image) if self.follows_pull else self.image.registry


@dataclass(slots=True)
class _RegistrySurveys:
    turn: SurveyTurn
    sender: SurveySender
    waiting: BoundedTable[Reference, SurveyRequest] = field(
        default_factory=lambda: BoundedTable(MAX_SURVEYED)
    )
    missed: BoundedTable[str, None] = field(default_factory=lambda: BoundedTable(MAX_SURVEYED))
    """The images that have missed, and the leading parts of their names."""

    connection: _Failing = field(default_factory=_Failing)
    changed: trio.Event = field(default_factory=trio.Event)

    _ranked: list[SurveyRequest] = field(default_factory=list)
    """The waiting surveys, the most urgent last. It is empty if a rank may have changed."""

    def add(self, request: SurveyRequest) -> SurveyRequest:
        """Queue a survey, or merge it into the one that waits for its image. Return the waiting survey."""
        waiting = self.waiting[request.image] = self.waiting.get(request.image, request)
        waiting.asks_for_image |= request.asks_for_image
        waiting.follows_pull |= request.follows_pull
        waiting.stored_at_ms = max(waiting.stored_at_ms, request.stored_at_ms)
        self._ranked = []
        return waiting

    def due(self, now: float) -> Iterator[SurveyRequest]:
        """Yield the surveys that are due, the most urgent first."""
        if self.connection.due_at > now:
            return
        while self._ranked and not self._is_waiting(self._ranked[-1]):
            self._ranked.pop()
        if not self._ranked:
            self._ranked = sorted(self.waiting.values(), key=self.rank, reverse=True)[::-1]
        for request in reversed(self._ranked):
            if self._is_waiting(request) and self.due_at(request) <= now:
                yield request

    def _is_waiting(self, request: SurveyRequest) -> bool:
        return self.waiting.get(request.image) is request

    def rank(self, request: SurveyRequest) -> int:
        """Return a number that is higher for a more urgent survey, and that other nodes can compare."""
        likeness = min(sum(prefix in self.missed for prefix in _prefixes(request.image)), _MAX_LIKENESS)
        recency = 0 if request.has_failed_here else request.stored_at_ms % (1 << _TIME_BITS)
        return (_MAX_LIKENESS - likeness) << _TIME_BITS | recency

    def due_at(self, request: SurveyRequest) -> float:
        return max(self.connection.due_at, request.failing.due_at + HEAD_START * request.has_failed_here)

    def record_miss(self, image: Reference) -> None:
        for prefix in _prefixes(image):
            self.missed[prefix] = None
        self._ranked = []


class Surveyor:
    def __init__(self, probes: ProbeRunner, rivals: Rivals, is_paused: Callable[[], bool]) -> None:
        self._probes = probes
        self._facts = probes.access.facts
        self._rivals = rivals
        self._is_paused = is_paused
        self._started_at = trio.current_time()
        self._due_at_ms: BoundedTable[str, int] = BoundedTable(MAX_SURVEYED)
        """By `SurveyRequest.subject`. Behind a cache or a header, no fact may postpone its next survey."""
        self._queues: dict[str, _RegistrySurveys] = {}
        """A registry has an entry while a task works on its surveys."""

    def request(self, request: SurveyRequest) -> None:
        registry = request.image.registry
        if (queue := self._queues.get(registry)) is None:
            turn = SurveyTurn(registry, self._facts, self._rivals, started_at=self._started_at)
            queue = self._queues[registry] = _RegistrySurveys(turn, SurveySender(self._probes))
            self._probes.start_soon(partial(self._run, registry))
        waiting = queue.add(request)
        if request.follows_pull:  # The registry is back.
            queue.connection, waiting.failing = _Failing(), _Failing()
        queue.changed.set()

    def is_waiting(self, image: Reference) -> bool:
        """Return whether an image's survey has yet to be tried."""
        queue = self._queues.get(image.registry)
        request = queue.waiting.get(image) if queue else None
        return bool(queue and request and not (request.failing.is_failing or queue.connection.is_failing))

    def resume(self) -> None:
        """Continue the surveys that a pause has stopped."""
        for queue in self._queues.values():
            queue.changed.set()

    async def _run(self, registry: str) -> None:
        queue = self._queues[registry]
        try:
            while queue.waiting:
                queue.changed = trio.Event()
                request = None if self._is_paused() else await self._most_urgent(queue)
                if request is None:
                    await self._wait(queue)
                elif await self._has_peer_failed(queue, request):
                    continue
                elif await queue.turn.try_to_take(queue.rank(request)) and not self._is_paused():
                    await self._take_up(queue, request)
        finally:
            queue.turn.leave()
            del self._queues[registry]

    async def _most_urgent(self, queue: _RegistrySurveys) -> SurveyRequest | None:
        """Return the next survey that is due. Until a node has the turn, it does not burden its peers."""
        access = replace(self._probes.access, asks_peers=False)
        for request in queue.due(trio.current_time()):
            if not await self._drop_if_needless(queue, request, access):
                return request
            await trio.lowlevel.checkpoint()
        return None

    async def _has_peer_failed(self, queue: _RegistrySurveys, request: SurveyRequest) -> bool:
        """Count another node's unanswered survey as this node's own. Return whether that is news."""
        fact = await self._facts.lookup(_unanswered_key(request.image))
        if fact is None or fact == request.unanswered:
            return False
        request.unanswered = fact
        request.failing.record(trio.current_time() - max(0, self._probes.unix_ms() - fact.version) / 1000)
        queue.record_miss(request.image)
        return True

    async def _wait(self, queue: _RegistrySurveys) -> None:
        queue.turn.leave()
        due_at = queue.connection.due_at
        if not queue.waiting or due_at <= trio.current_time():
            due_at = min(map(queue.due_at, queue.waiting.values()), default=-math.inf)
        with trio.move_on_at(math.inf if self._is_paused() else due_at):
            await queue.changed.wait()

    async def _take_up(self, queue: _RegistrySurveys, request: SurveyRequest) -> None:
        """Send a survey, unless the cluster's facts show that another node has sent it."""
        probes, image = self._probes, request.image
        if await self._drop_if_needless(queue, request, probes.access):
            return
        asks_for_image = await self._must_ask_for_image(request, probes.access)
        result = await queue.sender.send(image, asks_for_image=asks_for_image)
        is_answered = result.ending is SurveyEnding.ANSWERED
        self._due_at_ms[request.subject] = probes.unix_ms() + (
            SURVEY_INTERVAL_MS if is_answered else SURVEY_RETRY_MS
        )
        self._record(queue, request, result)
        if is_answered or not asks_for_image:
            self._drop(queue, image)
        await queue.turn.rest(max(SURVEY_SPACING, result.misses * MISS_PAUSE))

    def _record(self, queue: _RegistrySurveys, request: SurveyRequest, result: SurveyResult) -> None:
        if result.misses:
            queue.record_miss(request.image)
        match result.ending:
            case SurveyEnding.UNCONNECTED:
                # This may be the node's own fault, so it holds back no other node.
                queue.connection.record(trio.current_time())
            case SurveyEnding.UNANSWERED:
                request.failing.record(trio.current_time())
                request.has_failed_here = True
                request.unanswered = Fact(self._probes.unix_ms())
                self._facts.publish(_unanswered_key(request.image), request.unanswered)
            case SurveyEnding.ANSWERED:
                queue.connection = _Failing()
                if request.failing.is_failing:  # The registry is back, probably for the other images too.
                    for other in queue.waiting.values():
                        other.failing = _Failing()

    async def _drop_if_needless(
        self, queue: _RegistrySurveys, request: SurveyRequest, access: Access
    ) -> bool:
        image = request.image
        if self._probes.unix_ms() - await access.surely_refused_at_ms(image) < SURVEY_INTERVAL_MS:
            queue.record_miss(image)
        elif request.is_stored() and (
            await self._must_ask_for_image(request, access) or await self._must_renew(request, access)
        ):
            return False
        self._drop(queue, image)
        return True

    async def _must_ask_for_image(self, request: SurveyRequest, access: Access) -> bool:
        if not request.asks_for_image or await access.is_public_image(request.image):
            return False
        hosts = await access.endpoints_of(request.image.registry)
        return any(map(can_make_images_public, [one for one in hosts if not one.is_cache] or hosts))

    async def _must_renew(self, request: SurveyRequest, access: Access) -> bool:
        now_ms = self._probes.unix_ms()
        if now_ms < self._due_at_ms.get(request.subject, 0):
            return False
        if await self._probes.adopt_contact(request.image.registry) is not Contact.COMPLETED:
            return True
        return (
            request.follows_pull and now_ms - await access.surveyed_at_ms(request.image) >= SURVEY_INTERVAL_MS
        )

    def _drop(self, queue: _RegistrySurveys, image: Reference) -> None:
        queue.waiting.pop(image, None)
        self._facts.withdraw(_unanswered_key(image))


def _unanswered_key(image: Reference) -> FactKey:
    return FactKey(FactKind.UNANSWERED, str(image))


def _prefixes(image: Reference) -> list[str]:
    """Return the leading parts of an image's name, from its project to its digest."""
    return [*accumulate([*image.repository.split("/"), str(image.digest)], "{}/{}".format)]
