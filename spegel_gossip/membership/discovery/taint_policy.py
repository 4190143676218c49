"""The admission policy of chart 0.9.0, and the objects of the pod that outlasts it. Every call blocks.

Import this module lazily, for the reason given in `kubernetes.py`.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

from spegel_gossip.membership.discovery.kubernetes import MAX_NODE_BYTES, configure_in_cluster
from spegel_gossip.membership.discovery.rest import JSON_PATCH, Configure, NoSuchObjectError, RestClient

POLICY_VERSIONS: Final = ("v1", "v1beta1")
"""An upgrade of Kubernetes can change the version in which a policy is served."""

_RBAC: Final = "rbac.authorization.k8s.io/v1"


class TaintPolicy:
    """The policy's binding, and the remover's Deployment, account and role, all have one name."""

    def __init__(self, namespace: str, name: str, *, configure: Configure = configure_in_cluster) -> None:
        self._namespace = namespace
        self._name = name
        self._api = RestClient(
            configure, kind="Kubernetes object", rights=f"get, patch and delete the objects named {name}"
        )

    def is_bound(self) -> bool:
        """Return whether the policy's binding exists.

        Raises:
            ApiRequestError: the API server did not say.
        """
        for version in POLICY_VERSIONS:
            path = (
                f"/apis/admissionregistration.k8s.io/{version}/mutatingadmissionpolicybindings/{self._name}"
            )
            with suppress(NoSuchObjectError), self._api.request("GET", path):
                return True
        return False

    def delete_remover(self) -> None:
        """Delete the Deployment that runs this process, and its account and rights.

        Deleting any of the latter ends the right to delete the others. So the role becomes their owner and is
        deleted last, and Kubernetes collects them.

        Raises:
            ApiRequestError: a request failed. The call can be repeated.
        """
        role = f"/apis/{_RBAC}/clusterroles/{self._name}"
        with self._api.request("GET", role) as response:
            uid = json.loads(response.read(MAX_NODE_BYTES))["metadata"]["uid"]
        owner = {"apiVersion": _RBAC, "kind": "ClusterRole", "name": self._name, "uid": uid}
        adoption = [{"op": "add", "path": "/metadata/ownerReferences", "value": [owner]}]
        for method, path, patch in (
            ("PATCH", f"/api/v1/namespaces/{self._namespace}/serviceaccounts/{self._name}", adoption),
            ("PATCH", f"/apis/{_RBAC}/clusterrolebindings/{self._name}", adoption),
            ("DELETE", f"/apis/apps/v1/namespaces/{self._namespace}/deployments/{self._name}", None),
            ("DELETE", role, None),
        ):
            with (
                suppress(NoSuchObjectError),
                self._api.request(method, path, body=patch, content_type=JSON_PATCH),
            ):
                pass
