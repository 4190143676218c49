"""The values that the installer sets only while it tries something on one node.

An annotation marks them in the release, so that the next run removes them if this one stops early.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

HOSTNAME_LABEL = "kubernetes.io/hostname"

TRIAL = "spegel-gossip/trial"
"""Marks the node selectors that confine a first install."""

HOLD = "spegel-gossip/held"
"""Marks the update strategy that keeps the other nodes from following the first to a new peer port."""

_PATHS: Mapping[str, Sequence[Sequence[str]]] = {
    TRIAL: [("nodeSelector", HOSTNAME_LABEL), ("cleanup", "nodeSelector", HOSTNAME_LABEL)],
    HOLD: [("updateStrategy", "type")],
}


def markers_in(values: Mapping[str, Any]) -> set[str]:
    return _PATHS.keys() & (values.get("daemonsetAnnotations") or {}).keys()


def without_temporary(values: dict[str, Any]) -> dict[str, Any]:
    values = copy.deepcopy(values)
    for marker in markers_in(values):
        for *parents, key in (("daemonsetAnnotations", marker), *_PATHS[marker]):
            section = values
            for parent in parents:
                section = section.get(parent, {})
            section.pop(key, None)
    return values
