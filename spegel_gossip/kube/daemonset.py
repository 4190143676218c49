"""Holds the uninstall hook back until the mirror's DaemonSet is gone. Every call blocks.

Import this module lazily, for the reason given in `net/api_server.py`.

Any render of the chart may end up in `kubectl apply`, which creates the uninstall hooks beside the mirror. So
these pods change nothing until the API server says that the DaemonSet is gone. They skip that question only
after a real uninstall, which has deleted the release's ConfigMap `-installed`.
"""

import itertools
import json
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final

import urllib3
from kubernetes.client import ApiException, AppsV1Api, Configuration
from kubernetes.config import ConfigException

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.net.api_server import (
    API_CONNECT_TIMEOUT,
    ApiRequestError,
    api_client,
    client_configuration,
    configure_in_cluster,
    describe_failure,
)
from spegel_gossip.util.backoff import backoff

FIRST_API_INTERVAL: Final = 2.0
MAX_API_INTERVAL: Final = 30.0
"""The most seconds between requests for the DaemonSet, which every node sends for as long as it exists."""

MAX_DAEMONSET_BYTES: Final = 4 * 1024 * 1024


def has_daemonset(
    namespace: str, name: str, *, configure: Callable[[Configuration], None] = configure_in_cluster
) -> bool:
    """Return whether the DaemonSet exists and is not being deleted.

    A deletion in the foreground lasts as long as one of its pods is on an unreachable node.

    Raises:
        ApiRequestError: the API server did not say.
    """
    timeouts = (API_CONNECT_TIMEOUT, API_CONNECT_TIMEOUT)
    try:
        with api_client(client_configuration(configure)) as client:
            read: Any = AppsV1Api(client).read_namespaced_daemon_set
            with read(name, namespace, _preload_content=False, _request_timeout=timeouts) as response:
                return not json.loads(response.read(MAX_DAEMONSET_BYTES))["metadata"].get("deletionTimestamp")
    except ApiException as exc:
        if exc.status == HTTPStatus.NOT_FOUND:
            return False
        raise ApiRequestError(f"the API server returned {exc.status} {exc.reason}") from exc
    except (urllib3.exceptions.HTTPError, ConfigException, OSError) as exc:
        raise ApiRequestError(f"cannot reach the API server: {describe_failure(exc)}") from exc
    except (ValueError, RecursionError, KeyError, TypeError, AttributeError) as exc:
        raise ApiRequestError("the API server's response is not a DaemonSet") from exc


def wait_for_deletion(name: str, exists: Callable[[], bool], report: PrintLine) -> None:
    """Wait until the DaemonSet `name` is known to be gone. A failed request proves nothing."""
    reported = ""
    for attempt in itertools.count():
        try:
            if not exists():
                return
            reason = f"DaemonSet {name} exists: delete it to uninstall, or delete this cleanup"
        except SpegelGossipError as exc:
            reason = f"cannot tell whether DaemonSet {name} exists: {exc}"
        if reason != reported:
            report(f"waiting: {reason}")
            reported = reason
        time.sleep(backoff(attempt, first=FIRST_API_INTERVAL, longest=MAX_API_INTERVAL))  # noqa: TID251 - no event loop
