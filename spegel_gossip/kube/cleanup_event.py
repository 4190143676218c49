"""Records the uninstall's result as an Event, which outlives the hook's pods and expires by itself.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

from datetime import UTC, datetime

from spegel_gossip.net.api_server import RestClient, configure_in_cluster


def record_result(namespace: str, job: str, message: str, *, is_warning: bool) -> None:
    """Create an Event about a Job, which need not exist.

    Raises:
        SpegelGossipError: the API server did not store it.
    """
    timestamp = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    # With `eventTime`, the API server would limit the message to 1 KiB, which the remedy exceeds.
    event = {
        "metadata": {"generateName": f"{job}-"},
        "involvedObject": {"apiVersion": "batch/v1", "kind": "Job", "namespace": namespace, "name": job},
        "type": "Warning" if is_warning else "Normal",
        "reason": "CleanupIncomplete" if is_warning else "CleanupComplete",
        "message": message,
        "source": {"component": "spegel-gossip"},
        "firstTimestamp": timestamp,
        "lastTimestamp": timestamp,
    }
    api = RestClient(configure_in_cluster, kind="Event", rights=f"create events in namespace {namespace}")
    with api.request("POST", f"/api/v1/namespaces/{namespace}/events", body=event):
        pass
