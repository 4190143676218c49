"""Words a remedy for the way the mirror was installed. An operator who uses the chart sets no flags."""

import json
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Final

from spegel_gossip.util.findings import format_names

CHART_ENVVAR: Final = "SPEGEL_GOSSIP_FROM_CHART"
CONFIG_ENVVAR: Final = "SPEGEL_GOSSIP_CONFIG"

CHART_VALUES: Final = {
    "--cluster-key-file": "cluster.key.existingSecret",
    "--cluster-name": "cluster.name",
    "--containerd-address": "spegelGossip.containerdSock",
    "--containerd-namespace": "spegelGossip.containerdNamespace",
    "--containerd-root": "spegelGossip.containerdRoot",
    "--default-registry": "spegelGossip.defaultRegistry",
    "--discovery": "discovery.kind",
    "--hosts-dir": "spegelGossip.containerdRegistryConfigPath",
    "--keep-layers": "spegelGossip.keepLayers",
    "--keep-layers-budget": "spegelGossip.keepLayersBudget",
    "--kubernetes-service": "discovery.kind",
    "--log-format": "spegelGossip.logFormat",
    "--log-level": "spegelGossip.logLevel",
    "--min-copies": "spegelGossip.minCopies",
    "--min-copies-match": "spegelGossip.minCopiesMatches",
    "--min-free-space": "spegelGossip.minFreeSpace",
    "--mirror-address": "service.registry.port",
    "--mirror-registry": "spegelGossip.mirroredRegistries",
    "--peer-listen": "service.router.port",
    "--plaintext": "cluster.plaintext",
    "--pod-client": "spegelGossip.podClients",
    "--pod-image": "spegelGossip.podImages",
    "--pod-listen": "service.pods.port",
    "--registry-client": "spegelGossip.extraArgs",
    "--registry-filter": "spegelGossip.registryFilters",
    "--registry-listen": "service.registry.port",
    "--renew-manifests": "spegelGossip.renewManifests",
    "--resolve-policy": "spegelGossip.resolvePolicies",
    "--seed": "discovery.seeds",
    "--seed-dns": "clusterDomain",
    "--seed-hint": "discovery.seedHints",
    "--spare-budget": "spegelGossip.spareBudget",
    "--spare-delay": "spegelGossip.spareDelay",
    "--spare-ttl": "spegelGossip.spareTtl",
    "--startup-taint": "startupTaint.key",
    "--startup-taint-timeout": "startupTaint.timeoutSeconds",
    "--state-dir": "spegelGossip.persistence.hostPath",
    "--status-listen": "service.metrics.port",
    "--tag-policy": "spegelGossip.tagPolicies",
    "--upload-limit": "spegelGossip.extraArgs",
    "--warm": "spegelGossip.warm",
    "--warm-on": "spegelGossip.warm",
    "--warm-updates": "spegelGossip.warmUpdates",
    "--warm-updates-match": "spegelGossip.warmUpdatesMatches",
    "--write-hosts": "spegelGossip.containerdMirrorAdd",
    "--zone": "zone",
    "--zone-from-node": "zoneFromNode",
}
"""The value that sets each flag. A node's name and address come from Kubernetes, so they have no value."""

_FLAG = re.compile(r"(?<![\w-])--(?:no-)?([a-z][a-z-]*)")
_COMMAND = re.compile(r"`[^`-][^`]*`")
_NOTE = "(in the chart, "


def with_chart_values(remedy: str, *, problem: str = "") -> str:
    """Add the value behind each of the remedy's flags, if the chart started this process.

    A remedy without flags, such as "change that setting", gets the values behind the flags in `problem`.
    """
    if not (remedy and os.environ.get(CHART_ENVVAR)) or _NOTE in remedy:
        return remedy
    notes = [f"{CHART_VALUES[flag]} sets {flag}" for flag in _flags_in(remedy) or _flags_in(problem)]
    return f"{remedy} {_NOTE}{format_names(notes, shown=len(notes))})" if notes else remedy


def how_to_set(lists: Mapping[str, Sequence[str]]) -> str:
    """Return the step that gives each flag a whole list of values, in a form that works as it is printed."""
    arrays = {flag: json.dumps(values, ensure_ascii=False) for flag, values in lists.items()}
    if os.environ.get(CHART_ENVVAR):
        options = (f"--set-json {shlex.quote(f'{CHART_VALUES[flag]}={one}')}" for flag, one in arrays.items())
        return f"run the installer or Helm again with `{' '.join(options)}`"
    if path := os.environ.get(CONFIG_ENVVAR):
        lines = " and ".join(f"`{flag.removeprefix('--')} = {one}`" for flag, one in arrays.items())
        return f"set {lines} in {path} on every node and restart the mirrors"
    words = (word for flag, values in lists.items() for value in values for word in (flag, value))
    return f"restart every mirror with `{shlex.join(words)}`"


def _flags_in(text: str) -> list[str]:
    """A flag inside a quoted command belongs to that command, and not to the mirror."""
    flags = dict.fromkeys(f"--{name}" for name in _FLAG.findall(_COMMAND.sub("", text)))
    return [flag for flag in flags if flag in CHART_VALUES]
