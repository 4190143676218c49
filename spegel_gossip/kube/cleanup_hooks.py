"""Reads and scales the uninstall's DaemonSet and Job, for `cleanup_quota.py`. Every call blocks.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

import json
from typing import Any

from spegel_gossip.kube.cleanup_quota import RefusedPods
from spegel_gossip.net.api_server import MAX_NODE_BYTES, RestClient, configure_in_cluster


class CleanupHooks:
    """Every method raises `SpegelGossipError` if the API server refuses it or does not respond."""

    def __init__(self, namespace: str, daemonset: str, job: str) -> None:
        self._daemonset = f"/apis/apps/v1/namespaces/{namespace}/daemonsets/{daemonset}"
        self._job = f"/apis/batch/v1/namespaces/{namespace}/jobs/{job}"
        self._events = f"/api/v1/namespaces/{namespace}/events"
        rights = f"get DaemonSet {daemonset}, get and patch Job {job}, and list events"
        self._api = RestClient(configure_in_cluster, kind="DaemonSet, Job or Event", rights=rights)

    def refused_pods(self, existing: int) -> RefusedPods | None:
        """Return what the DaemonSet lacks besides its `existing` pods, if anything."""
        with self._api.request("GET", self._daemonset) as response:
            daemonset = json.loads(response.read(MAX_NODE_BYTES))
            missing = daemonset["status"]["desiredNumberScheduled"] - existing
            return RefusedPods(missing, self._refusal(daemonset)) if missing > 0 else None

    def needs_stand_in(self) -> bool:
        """Whether the Job is unfinished, and has either given up its pod or been refused one."""
        with self._api.request("GET", self._job) as response:
            job = json.loads(response.read(MAX_NODE_BYTES))
            if any(job["status"].get(key) for key in ("active", "succeeded", "conditions")):
                return False
            return job["spec"]["parallelism"] == 0 or bool(self._refusal(job))

    def remove_job_pod(self) -> None:
        """Leave the Job without a pod. Its deadline still applies."""
        self._scale_job(parallelism=0)

    def complete_job(self) -> None:
        """Kubernetes allows this from 1.27, and only for an indexed Job."""
        self._scale_job(parallelism=0, completions=0)

    def _scale_job(self, **spec: int) -> None:
        merge = "application/merge-patch+json"
        with self._api.request("PATCH", self._job, body={"spec": spec}, content_type=merge):
            pass

    def _refusal(self, owner: dict[str, Any]) -> str:
        selector = {"fieldSelector": f"reason=FailedCreate,involvedObject.uid={owner['metadata']['uid']}"}
        events, _ = self._api.list_all(
            self._events, selector, lambda event, _: (event.get("lastTimestamp") or "", str(event["message"]))
        )
        return max(events)[1] if events else ""
