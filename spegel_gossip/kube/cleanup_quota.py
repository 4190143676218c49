"""Lets the uninstall finish within a quota that the mirrors had used up. Every call blocks.

The uninstall needs one pod more than the mirrors did: a pod on each node, and the pod of the Job that Helm
waits for. If the quota refuses the Job's pod, the pod of one node *stands in*: it waits for the other
nodes, records the result and completes the Job. If the quota refuses a node's pod instead, the Job gives up
its own pod, which leads to the first case.

Removing the pods of cleaned nodes would fit any quota. But that needs the right to change the DaemonSet, with
which one node could run anything as root on all the others.
"""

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

DELAY_PER_PLACE = 2.0
"""Extra seconds between a pod's DNS lookups, for each pod that would stand in before it.

Each response lists every pod, which is expensive for the DNS server. With this delay, the cluster's rate of
lookups grows only with the logarithm of its size, and the next pods in line still take over quickly.
"""

LONGEST_UNLISTED_INTERVAL = 60.0
"""Most seconds until the next lookup if DNS lacks this pod. A thousand such pods make 17 lookups a second."""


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

    Only one pod asks the API server: the cleaned pod with the lowest address. If no pod is cleaned, the pod
    with the lowest address asks.
    """
    interval = FIRST_STAND_IN_INTERVAL
    for attempt in itertools.count(1):
        time.sleep(interval)  # noqa: TID251 - no event loop
        addresses = sorted(resolve())
        interval = backoff(attempt, first=FIRST_STAND_IN_INTERVAL, longest=LONGEST_STAND_IN_INTERVAL)
        if own_address not in addresses:
            interval = max(interval, _unlisted_interval(len(addresses)))
            continue
        first = next(filter(is_cleaned, addresses), addresses[0])
        if first == own_address:
            with suppress(SpegelGossipError):
                if needs_stand_in():
                    return
        places = abs(addresses.index(own_address) - addresses.index(first))
        interval += places * DELAY_PER_PLACE


def _unlisted_interval(listed: int) -> float:
    """Return the seconds between the lookups of a pod that has no place in line yet.

    Every pod asks for every pod's address, so the DNS server's work grows with the square of their number.
    An empty response, as from a failing server, says nothing about that number.
    """
    return min(listed**2, LONGEST_UNLISTED_INTERVAL) if listed else LONGEST_UNLISTED_INTERVAL


def complete_with_retries(complete_job: Callable[[], None], report: PrintLine) -> None:
    for _ in range(COMPLETION_ATTEMPTS):
        try:
            complete_job()
        except SpegelGossipError as exc:
            report(f"warning: cannot complete the Job, so Helm keeps waiting: {exc}", err=True)
            time.sleep(FIRST_STAND_IN_INTERVAL)  # noqa: TID251 - no event loop
        else:
            return
