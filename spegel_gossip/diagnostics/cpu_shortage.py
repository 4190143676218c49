"""Tells a mirror that waits for a CPU how much CPU time to request."""

import os
from collections.abc import Iterator
from typing import Final

import trio

from spegel_gossip.diagnostics.checks import STALL_WARNING_INTERVAL, WARNING_ENDS
from spegel_gossip.transfer.cpu_history import CpuHistory, CpuWait
from spegel_gossip.util.findings import Check, Finding, format_count
from spegel_gossip.util.node_files import is_in_pod

SMALL_NODE_CORES: Final = 4
"""Up to this many cores, half a core is enough. docs/tasks/resources.md has the reason."""

SHORTAGE_SECONDS: Final = 10.0
SHORTAGE_PERIOD: Final = 20.0
"""`doctor` warns if transfers have waited for `SHORTAGE_SECONDS` within this many seconds."""


def cpu_remedy(wait: CpuWait) -> str:
    return advise(
        cores=os.cpu_count() or 1, is_throttled=wait.throttled > wait.seconds / 2, in_pod=is_in_pod()
    )


def advise(*, cores: int, is_throttled: bool, in_pod: bool) -> str:
    if not in_pod:
        setting = "remove the CPUQuota" if is_throttled else "raise the CPUWeight"
        return f"{setting} of the mirror's unit, or reduce the node's load"
    if is_throttled:
        return "remove the mirror's CPU limit, from the chart value resources.limits.cpu or a LimitRange"
    request = "500m" if cores <= SMALL_NODE_CORES else "1"
    return (
        f"for a busy node with {format_count(cores, 'core')}, set the chart value resources.requests.cpu to "
        f"{request}; if the mirror requests that much already, double it"
    )


def cpu_findings(history: CpuHistory) -> Iterator[Finding]:
    now = trio.current_time()
    since = now - STALL_WARNING_INTERVAL
    if wait := history.latest_shortage(since=since, period=SHORTAGE_PERIOD, seconds=SHORTAGE_SECONDS):
        yield Check.NODE.warn(
            f"transfers were slow, because the mirror waited for a CPU for {wait.seconds:.0f} of "
            f"{wait.ended_at - wait.began_at:.0f} s",
            f"{cpu_remedy(wait)}; {WARNING_ENDS}",
            cause="the mirror waits for a CPU",
            age=now - wait.ended_at,
        )
