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
from typing import Final
from urllib.parse import quote

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.kube.output import PrintLine
from spegel_gossip.net.api_server import Configure, NoSuchObjectError, RestClient, configure_in_cluster
from spegel_gossip.util.backoff import backoff

FIRST_API_INTERVAL: Final = 2.0
MAX_API_INTERVAL: Final = 30.0
"""The most seconds between requests for the DaemonSet, which every node sends for as long as it exists."""

MAX_DAEMONSET_BYTES: Final = 4 * 1024 * 1024


def has_daemonset(namespace: str, name: str, *, configure: Configure = configure_in_cluster) -> bool:
    """Return whether the DaemonSet exists and is not being deleted.

    A deletion in the foreground lasts as long as one of its pods is on an unreachable node.

    Raises:
        ApiRequestError: the API server did not say.
        ConfigError: no credentials were found.
    """
    api = RestClient(configure, kind="DaemonSet", rights=f"get the DaemonSet {name}")
    path = f"/apis/apps/v1/namespaces/{quote(namespace, safe='')}/daemonsets/{quote(name, safe='')}"
    try:
        with api.request("GET", path) as response:
            return not json.loads(response.read(MAX_DAEMONSET_BYTES))["metadata"].get("deletionTimestamp")
    except NoSuchObjectError:
        return False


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
