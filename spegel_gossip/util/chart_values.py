"""Names the chart's values in a remedy, because an operator who uses the chart sets no flags."""

import os
import re
from typing import Final

from spegel_gossip.util.findings import format_names

CHART_ENVVAR: Final = "SPEGEL_GOSSIP_FROM_CHART"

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


def _flags_in(text: str) -> list[str]:
    """A flag inside a quoted command belongs to that command, and not to the mirror."""
    flags = dict.fromkeys(f"--{name}" for name in _FLAG.findall(_COMMAND.sub("", text)))
    return [flag for flag in flags if flag in CHART_VALUES]
