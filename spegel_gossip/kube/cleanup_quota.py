"""Lets the uninstall finish within a quota that the mirrors had used up. Every call blocks.

The uninstall needs one pod more than the mirrors did: a pod on each node, and the pod of the Job that Helm
waits for. If the quota refuses the Job's pod, the pod of one cleaned node *stands in*: it waits for the other
nodes, records the result and completes the Job. If the quota refuses a node's pod instead, the Job gives up
its own pod, which leads to the first case.

Removing the pods of cleaned nodes would fit any quota. But that needs the right to change the DaemonSet, with
which one node could run anything as root on all the others.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.util.backoff import backoff

FIRST_STAND_IN_INTERVAL = 4.0
LONGEST_STAND_IN_INTERVAL = 20.0
COMPLETION_ATTEMPTS = 10


@dataclass(frozen=True, slots=True)
class RefusedPods:
    """The pods that the cleanup's DaemonSet could not create."""

    count: int
    reason: str
    """Empty if no Event says why. Kubernetes limits the rate of the Events about one DaemonSet."""

    @property
    def would_fit_without_job(self) -> bool:
        return self.count == 1 and (not self.reason or "exceeded quota" in self.reason)


def wait_for_turn(
    own_address: str,
    resolve: Callable[[], Collection[str]],
    is_cleaned: Callable[[str], bool],
    needs_stand_in: Callable[[], bool],
) -> None:
    """Return once this node's pod must stand in for the Job, which is usually never.

    Only the cleaned pod with the lowest address asks the API server.
    """
    for attempt in itertools.count():
        time.sleep(backoff(attempt, first=FIRST_STAND_IN_INTERVAL, longest=LONGEST_STAND_IN_INTERVAL))  # noqa: TID251 - no event loop
        if next(filter(is_cleaned, sorted(resolve())), None) == own_address:
            with suppress(SpegelGossipError):
                if needs_stand_in():
                    return


def complete_with_retries(complete_job: Callable[[], None], report: PrintLine) -> None:
    for _ in range(COMPLETION_ATTEMPTS):
        try:
            complete_job()
        except SpegelGossipError as exc:
            report(f"warning: cannot complete the Job, so Helm keeps waiting: {exc}", err=True)
            time.sleep(FIRST_STAND_IN_INTERVAL)  # noqa: TID251 - no event loop
        else:
            return
