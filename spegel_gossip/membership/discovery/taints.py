"""Remove a taint from a Kubernetes Node."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

import urllib3
from kubernetes.client import ApiClient, ApiException, Configuration, CoreV1Api
from kubernetes.config import ConfigException

from spegel_gossip.errors import ConfigError, SpegelGossipError
from spegel_gossip.membership.discovery.kubernetes import (
    MAX_NODE_BYTES,
    client_configuration,
    configure_in_cluster,
)

REQUEST_TIMEOUT: Final = 5.0


class TaintError(SpegelGossipError):
    """The Node could not be read or updated. A retry may succeed."""


class NodeTaints:
    """Removes taints from one Kubernetes Node through the API server."""

    def __init__(
        self, node: str, *, configure: Callable[[Configuration], None] = configure_in_cluster
    ) -> None:
        """Load the pod's Kubernetes credentials.

        Raises:
            ConfigError: no credentials were found.
        """
        self._node = node
        try:
            self._configuration = client_configuration(configure)
        except ConfigException as exc:
            raise ConfigError(
                f"no Kubernetes credentials ({exc}): run this in a pod with a ServiceAccount token"
            ) from exc

    def remove(self, key: str) -> bool:
        """Remove every taint with this key, and return whether there was one.

        Raises:
            TaintError: a request failed, or the taints changed concurrently.
        """
        try:
            with ApiClient(self._configuration) as client:
                api = CoreV1Api(client)
                taints = self._request(api.read_node)["spec"].get("taints") or []
                remaining = [taint for taint in taints if taint["key"] != key]
                if remaining == taints:
                    return False
                # Several controllers edit the taints of a new node. The `test` operation makes the patch fail
                # instead of overwriting their changes.
                patch = [
                    {"op": "test", "path": "/spec/taints", "value": taints},
                    {"op": "replace", "path": "/spec/taints", "value": remaining},
                ]
                self._request(api.patch_node, patch)
        except ApiException as exc:
            raise TaintError(f"the API server returned {exc.status} {exc.reason}{_remedy(exc)}") from exc
        except (urllib3.exceptions.HTTPError, OSError) as exc:
            raise TaintError(f"cannot reach the API server: {exc}") from exc
        except (ValueError, RecursionError, KeyError, TypeError, AttributeError) as exc:
            raise TaintError("the API server's response is not a Node") from exc
        return True

    def _request(self, operation: Callable[..., Any], *body: object) -> dict[str, Any]:
        timeouts = (REQUEST_TIMEOUT, REQUEST_TIMEOUT)
        with operation(self._node, *body, _preload_content=False, _request_timeout=timeouts) as response:
            node: dict[str, Any] = json.loads(response.read(MAX_NODE_BYTES))
        return node


def _remedy(refusal: ApiException) -> str:
    if "aks-node-validating-webhook" in str(refusal.body):
        return ": AKS protects a node pool's taints, so set this one with --node-init-taints instead"
    return ": allow the ServiceAccount to get and patch Nodes" if refusal.status == 403 else ""
