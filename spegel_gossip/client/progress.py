"""Progress reporting for pulls and pushes, and timeouts for slow operations."""

import math
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Protocol

import trio

from spegel_gossip.client.errors import TransientError
from spegel_gossip.errors import one_failure
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest


class Role(Enum):
    """The role of a blob in its image.

    The value is also the prefix of a partial download's name, as in containerd: `layer-sha256:...`.
    """

    INDEX = "index"
    MANIFEST = "manifest"
    CONFIG = "config"
    LAYER = "layer"


class Outcome(Enum):
    """The result of pulling or pushing one blob."""

    MOVED = "moved"
    """The blob was downloaded or uploaded."""

    HELD = "held"
    """No transfer was needed, because the destination already had the blob."""

    MOUNTED = "mounted"
    """The registry mounted the blob from another repository."""


class ProgressListener(Protocol):
    """Receives progress events. Methods are called from one task at a time and must not block."""

    def begin(self, blob: Descriptor, role: Role, *, offset: int) -> None:
        """Called when a blob transfer starts. `offset` is the byte position at which it resumes, or 0."""

    def move(self, digest: Digest, count: int, source: str) -> None:
        """Called after another `count` bytes of a blob were transferred from or to the server `source`."""

    def restart(self, digest: Digest) -> None:
        """Called when a blob transfer restarts from byte 0."""

    def end(self, blob: Descriptor, role: Role, outcome: Outcome) -> None:
        """Called when a blob is complete at its destination.

        If no bytes had to be transferred, `begin` may not have been called.
        """

    def wait(self, reason: str, delay: float) -> None:
        """Called when an attempt has failed and will be retried in `delay` seconds."""

    def pass_over(self, host: str, reason: str) -> None:
        """Called when a mirror has failed, before the next mirror or the registry is tried."""


type Tell = Callable[[str], None]
"""A callback that shows the user a notice or warning."""


def tell_nobody(text: str) -> None:
    """Discard a notice. This is the default callback for callers that show no notices."""


async def wait_for[Result](
    step: Callable[[], Awaitable[Result]],
    what: str,
    *,
    tell: Tell,
    patient_for: float,
    at_most: float = math.inf,
    begins: trio.Event | None = None,
) -> Result:
    """Run `step` with a timeout of `at_most` seconds, and notify the user once after `patient_for` seconds.

    `what` describes the result, as in "a token from auth.example". If `begins` is given, both timers start
    when that event is set.

    Raises:
        TransientError: the step timed out.
        SpegelGossipError: the step failed.
    """
    results: list[Result] = []
    scope = trio.CancelScope()

    async def watch() -> None:
        if begins is not None:
            await begins.wait()
        scope.deadline = trio.current_time() + at_most
        await trio.sleep(patient_for)
        tell(f"still waiting for {what}")

    with one_failure():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            with scope:
                results.append(await step())
            nursery.cancel_scope.cancel()
    if not results:
        raise TransientError(
            f"timed out after {at_most:.0f} s waiting for {what}: try again later", is_unreachable=True
        )
    return results[0]
