"""The lease without which the chart's admission policy taints no Node. Every call blocks.

A policy without parameters can read nothing from the cluster, but it can ask the authorizer. So the lease is
a ClusterRole that allows its account to `use` the current time slots, and the policy asks about the slot in
which a Node is created. If the remover stops renewing the role, the slots pass.

The same role lets that account remove the taint. Helm, Flux and Argo CD do not know these objects, so they
are still there when the pod is told to stop, even if the chart's own account is already deleted.

Import this module lazily, for the reason given in `net/api_server.py`.
"""

import json
import time
import uuid
from contextlib import suppress
from typing import Any, Final

from spegel_gossip.net.api_server import (
    MAX_NODE_BYTES,
    Configure,
    NoSuchObjectError,
    RestClient,
    configure_in_cluster,
    server_time,
)

SLOT_DURATION: Final = 20
"""Seconds. The chart's policy divides the time by the same number."""

POLICY_ANNOTATION: Final = "spegel-gossip/taint-policy"
"""The mirror's DaemonSet has the policy's name in this annotation for as long as the value is on."""

TOKEN_DURATION: Final = 3600
TOKEN_INTERVAL: Final = 300.0

_HOLDER: Final = "spegel-gossip/holder"
_GROUP: Final = "rbac.authorization.k8s.io"
_RBAC: Final = f"{_GROUP}/v1"


class TaintLease:
    """A ServiceAccount, a ClusterRole and their binding. The role owns the others."""

    def __init__(
        self, namespace: str, policy: str, *, daemonset: str, configure: Configure = configure_in_cluster
    ) -> None:
        self._namespace = namespace
        self._policy = policy
        self._name = f"{policy}-lease"
        self._daemonset = f"/apis/apps/v1/namespaces/{namespace}/daemonsets/{daemonset}"
        self._account = f"/api/v1/namespaces/{namespace}/serviceaccounts/{self._name}"
        self._role = f"/apis/{_RBAC}/clusterroles/{self._name}"
        rights = f"get the DaemonSet {daemonset}, and to write the objects named {self._name}"
        self._as_pod = RestClient(configure, kind="Kubernetes object", rights=rights)
        self._as_lease = RestClient(configure, kind="Kubernetes object", rights=rights, token=self.token)
        self._holder = str(uuid.uuid4())
        """This pod's id, which it writes into the ClusterRole.

        An old and a new pod run together during a rollout, and the id keeps the old pod from removing the new
        pod's rights.
        """

        self._token = ""
        self._token_at = 0.0

    @property
    def is_held(self) -> bool:
        return bool(self._token)

    def token(self) -> str:
        return self._token

    def acquire(self) -> None:
        """Create the account and its rights, without any time slot.

        Raises:
            ApiRequestError: a request failed. The call can be repeated.
        """
        uid = self._write_role(self._as_pod, slots=[])["uid"]
        owner = {"apiVersion": _RBAC, "kind": "ClusterRole", "name": self._name, "uid": uid}
        metadata = {"name": self._name, "ownerReferences": [owner]}
        _apply(self._as_pod, self._account, apiVersion="v1", kind="ServiceAccount", metadata=metadata)
        _apply(
            self._as_pod,
            f"/apis/{_RBAC}/clusterrolebindings/{self._name}",
            apiVersion=_RBAC,
            kind="ClusterRoleBinding",
            metadata=metadata,
            roleRef={"apiGroup": _GROUP, "kind": "ClusterRole", "name": self._name},
            subjects=[{"kind": "ServiceAccount", "name": self._name, "namespace": self._namespace}],
        )
        self._request_token()

    def is_wanted(self) -> bool:
        """Return whether the mirror's DaemonSet asks for the policy.

        Raises:
            ApiRequestError: the API server did not say.
        """
        return self._wanted_at() is not None

    def renew(self) -> bool:
        """Let the policy add the taint for one to two more slots, unless it is no longer wanted.

        Raises:
            ApiRequestError: a request failed.
        """
        if (now := self._wanted_at()) is None:
            return False
        if time.monotonic() > self._token_at + TOKEN_INTERVAL:
            self._request_token()
        slot = int(now) // SLOT_DURATION
        # Another API server's clock may be behind.
        self._write_role(self._as_pod, slots=[slot - 1, slot, slot + 1])
        return True

    def revoke(self) -> None:
        """Stop the policy from adding the taint, unless another pod has taken the lease over.

        Raises:
            ApiRequestError: the request failed.
        """
        if unchanged := self._own_version():
            self._write_role(self._as_lease, slots=[], **unchanged)

    def delete(self) -> None:
        """Delete the account and its rights, unless another pod has taken them over.

        Raises:
            ApiRequestError: the request failed.
        """
        if unchanged := self._own_version():
            with self._as_lease.request("DELETE", self._role, body={"preconditions": unchanged}):
                pass
        self._token = ""

    def _own_version(self) -> dict[str, str] | None:
        with self._as_lease.request("GET", self._role) as response:
            metadata = json.loads(response.read(MAX_NODE_BYTES))["metadata"]
            is_own = metadata.get("annotations", {}).get(_HOLDER) == self._holder
            return {"resourceVersion": metadata["resourceVersion"]} if is_own else None

    def _wanted_at(self) -> float | None:
        """Return the API server's time, if the policy is wanted."""
        with suppress(NoSuchObjectError), self._as_pod.request("GET", self._daemonset) as response:
            metadata = json.loads(response.read(MAX_NODE_BYTES))["metadata"]
            is_named = metadata.get("annotations", {}).get(POLICY_ANNOTATION) == self._policy
            if is_named and "deletionTimestamp" not in metadata:
                return server_time(response)
        return None

    def _request_token(self) -> None:
        request = {"spec": {"expirationSeconds": TOKEN_DURATION}}
        with self._as_pod.request("POST", f"{self._account}/token", body=request) as response:
            self._token = json.loads(response.read(MAX_NODE_BYTES))["status"]["token"]
        self._token_at = time.monotonic()

    def _write_role(self, api: RestClient, *, slots: list[int], **precondition: str) -> dict[str, Any]:
        rules = [
            _rule("", "nodes", "get", "list", "watch", "patch"),
            _rule("", "events", "create"),
            _rule(_GROUP, "clusterroles", "get", "patch", "delete") | {"resourceNames": [self._name]},
        ]
        if slots:  # A rule without names would cover every slot.
            rules.append(_rule("spegel-gossip", "timeslots", "use") | {"resourceNames": [*map(str, slots)]})
        metadata = {"name": self._name, "annotations": {_HOLDER: self._holder}, **precondition}
        return _apply(api, self._role, apiVersion=_RBAC, kind="ClusterRole", metadata=metadata, rules=rules)


def _rule(group: str, resource: str, *verbs: str) -> dict[str, list[str]]:
    return {"apiGroups": [group], "resources": [resource], "verbs": list(verbs)}


def _apply(api: RestClient, path: str, **manifest: object) -> dict[str, Any]:
    """Create or update an object, and return its metadata. RBAC can limit this to one name, unlike a POST."""
    path += "?fieldManager=spegel-gossip&force=true"
    with api.request("PATCH", path, body=manifest, content_type="application/apply-patch+yaml") as response:
        return dict(json.loads(response.read(MAX_NODE_BYTES))["metadata"])
