"""Reads times and reasons from a pod's events and its containers' statuses, without I/O."""

from collections.abc import Sequence
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time

_COMBINED: Final = "(combined from similar events)"


def own_events(pod: Json, events: Sequence[Json]) -> list[Json]:
    # Events outlive their pod, and the next pod may have the same name. A static pod has a second UID.
    metadata = pod["metadata"]
    uids = {metadata["uid"], metadata.get("annotations", {}).get("kubernetes.io/config.mirror")}
    return sorted((one for one in events if one["involvedObject"].get("uid", "") in uids), key=first_at)


def first_at(event: Json) -> float:
    # A combined event has the message of its latest occurrence, and the earlier ones concern other images.
    if event.get("message", "").startswith(_COMBINED) and event.get("lastTimestamp"):
        return unix_time(event["lastTimestamp"])
    return unix_time(
        event.get("firstTimestamp") or event.get("eventTime") or event["metadata"]["creationTimestamp"]
    )


def last_at(event: Json) -> float:
    return unix_time(event["lastTimestamp"]) if event.get("lastTimestamp") else first_at(event)


def waits_for(status: Json) -> str:
    return str(status["state"].get("waiting", {}).get("reason", ""))


def run_times(status: Json, field: str) -> list[float]:
    """Return a time of the container's current and previous run. One that could not start gives 1970."""
    runs = (*status["state"].values(), *status.get("lastState", {}).values())
    return [at for run in runs if run.get(field) and (at := unix_time(run[field])) > 0]
