"""Retries failed requests, and falls back from each mirror to the next and finally to the registry.

Retries use bounded exponential backoff with jitter, unless the registry sends Retry-After.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from spegel_gossip.client.config import ClientConfig
from spegel_gossip.client.endpoint import Endpoint, endpoint_of_url
from spegel_gossip.client.errors import ClientError, NotThereError, TransientError, WrongBytesError
from spegel_gossip.client.progress import ProgressListener
from spegel_gossip.util.backoff import backoff
from spegel_gossip.util.concurrency import map_concurrently


class Patience:
    """Counts the failures of one operation, and decides whether and when to retry it."""

    def __init__(self, config: ClientConfig, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        self._consecutive_failures = 0
        self._total_failures = 0

    def delay_after(self, failure: TransientError, *, has_progressed: bool = False) -> float | None:
        """Record a failure, and return the seconds to wait before the next attempt, or None to give up.

        The registry's Retry-After takes precedence. Otherwise the delay is a random 50 to 100 % of an
        exponential backoff, so that clients that failed together do not retry together.
        """
        self._total_failures += 1
        self._consecutive_failures = 1 if has_progressed else self._consecutive_failures + 1
        config = self._config
        attempts = config.attempts_to_connect if failure.is_unreachable else config.attempts
        if self._consecutive_failures >= attempts or self._total_failures >= config.max_resumes:
            return None
        if failure.retry_after is not None:
            return None if failure.retry_after > config.max_retry_after else failure.retry_after
        longest = backoff(self._consecutive_failures - 1, first=config.first_delay, longest=config.max_delay)
        return longest * (0.5 + 0.5 * self._rng.random())


@dataclass(slots=True)
class Endpoints:
    """Runs the requests of one pull or push against the mirrors and then the registry, with retries.

    A mirror that was unreachable is not tried again.
    """

    endpoints: Sequence[Endpoint]
    """The mirrors in order, followed by the registry."""

    config: ClientConfig
    rng: random.Random
    progress: ProgressListener
    _unreachable: set[str] = field(default_factory=set, init=False)
    _reported: set[tuple[str, type[ClientError]]] = field(default_factory=set, init=False)

    def elsewhere(self, url: str) -> Endpoints:
        """Return an `Endpoints` that contacts only the server of `url`, with the same retry settings."""
        return Endpoints([endpoint_of_url(url)], self.config, self.rng, self.progress)

    async def get[Result](
        self, attempt: Callable[[Endpoint], Awaitable[Result]], *, position: Callable[[], int] = lambda: 0
    ) -> Result:
        """Run `attempt` against each endpoint in turn and return the first result.

        `attempt` resumes after any earlier failure. `position` returns the bytes transferred so far.

        Raises:
            ClientError: the last endpoint failed permanently. Mirror failures go to the progress listener.
        """
        *mirrors, registry = self.endpoints
        for mirror in mirrors:
            if mirror.url not in self._unreachable:
                try:
                    return await self._retry(mirror, attempt, position, is_last=False)
                except ClientError as exc:
                    self._skip_mirror(mirror, exc)
        return await self._retry(registry, attempt, position, is_last=True)

    async def _retry[Result](
        self,
        endpoint: Endpoint,
        attempt: Callable[[Endpoint], Awaitable[Result]],
        position: Callable[[], int],
        *,
        is_last: bool,
    ) -> Result:
        """Run `attempt` against one endpoint, with retries.

        If the endpoint is a mirror, the caller can fall back to the next one. A mirror is therefore retried
        only if the failed attempt made progress, by transferring at least `config.stall_bytes`.
        """
        budget = Patience(self.config, self.rng)
        is_mismatch_fatal = not is_last
        while True:
            start_position = position()
            try:
                return await attempt(endpoint)
            except WrongBytesError:
                # Retry once: the cause may be a proxy, or a corrupt partial download from an earlier run.
                if is_mismatch_fatal:
                    raise
                is_mismatch_fatal = True
            except TransientError as exc:
                has_progressed = position() >= start_position + self.config.stall_bytes
                delay = budget.delay_after(exc, has_progressed=has_progressed)
                if delay is None or not (is_last or has_progressed):
                    raise
                if is_last:
                    self.progress.wait(str(exc), delay)
                    await trio.sleep(delay)

    def _skip_mirror(self, mirror: Endpoint, failure: ClientError) -> None:
        """Report a mirror's failure, and stop using the mirror if it is unreachable.

        Each kind of failure is reported once per mirror, rather than for every blob.
        """
        if isinstance(failure, TransientError) and failure.is_unreachable:
            self._unreachable.add(mirror.url)
        kind = (mirror.url, type(failure))
        if kind not in self._reported:
            self._reported.add(kind)
            # A miss is normal on the first pull of an image.
            is_miss = isinstance(failure, NotThereError)
            self.progress.pass_over(
                mirror.host, "the mirror does not have all of this image yet" if is_miss else str(failure)
            )


type Job = tuple[Callable[..., Awaitable[None]], *tuple[Any, ...]]
"""An async function and its arguments."""


async def run_together(jobs: Sequence[Job], *, at_once: int) -> None:
    """Run the jobs in order, at most `at_once` concurrently.

    The first failure cancels the other jobs and is raised.
    """

    async def run(job: Job) -> None:
        function, *arguments = job
        await function(*arguments)

    await map_concurrently(run, jobs, limit=at_once)
