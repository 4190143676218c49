"""Compares `minFreeSpace` with the kubelets' eviction thresholds, for `doctor` and the installer.

Both read the kubelets' settings with the user's rights, because a mirror has no right to do so.
"""

from __future__ import annotations

import math
import re
import time
import zlib
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

import click

from kubectl_spegel_gossip.kubectl import ForbiddenError, Json, Kubectl
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.releases import is_ready, mirror_settings

VALUE: Final = "spegelGossip.minFreeSpace"

DEFAULT_FLOOR: Final = 16
SOFT_FLOOR: Final = 15.5
"""The percentage of bytes to which the default floor yields."""

ASSUMED_THRESHOLD: Final = 15

PARALLEL_READS: Final = 8
READ_TIMEOUT: Final = 60.0
"""Seconds for reading all kubelets. At the limit, the rest count as not read."""

_SIGNAL: Final = re.compile(r"(node|image|container)fs\.(available|inodesFree)")
_FLOOR: Final = re.compile(r"(\d+(?:\.\d+)?) ?(%|[KMGT]?)I?B?")
_QUANTITY: Final = re.compile(r"(.+?)([numkKMGTPE]?)(i?)$")
_POWERS: Final = {"n": -3, "u": -2, "m": -1, "": 0, "k": 1, "K": 1, "M": 2, "G": 3, "T": 4, "P": 5, "E": 6}


@dataclass(frozen=True, order=True)
class Threshold:
    percent: float
    """The free share of the disk below which the kubelet may be evicting pods."""

    node: str
    setting: str
    is_crossed: bool


@dataclass
class Survey:
    thresholds: list[Threshold] = field(default_factory=list)
    unread: dict[str, list[str]] = field(default_factory=dict)
    """The nodes whose thresholds are unknown, by reason."""

    @property
    def endangered(self) -> list[str]:
        return sorted({one.node for one in self.thresholds if one.is_crossed})

    @property
    def safe_floor(self) -> int:
        """The percentage that is a point above every threshold."""
        highest = max([ASSUMED_THRESHOLD * bool(self.unread), *(one.percent for one in self.thresholds)])
        return min(math.ceil(highest) + 1, 100)

    @property
    def cause(self) -> str:
        worst = max(one for one in self.thresholds if one.is_crossed)
        return f"the kubelet of {worst.node} evicts pods below {worst.percent:.3g}% free ({worst.setting})"

    def assumptions(self) -> Iterator[str]:
        for reason, nodes in self.unread.items():
            yield (
                f"assuming that pods are evicted below {ASSUMED_THRESHOLD}% free disk space on "
                f"{format_names(sorted(nodes))}, so that {VALUE} must be above that: {reason}"
            )


def floor_of(pod_spec: Json) -> str | None:
    """Return a mirror's `--min-free-space`: "" for the default, and None if its pod does not show it."""
    settings = mirror_settings(pod_spec)
    if "min-free-space" not in settings:
        return None if "config" in settings else ""
    text = settings["min-free-space"][-1].strip()
    return text if _FLOOR.fullmatch(text.upper()) else None


def may_store(pod_spec: Json, node: Json | None) -> bool:
    """Return whether a mirror's settings let it keep layers, spares or warm images on a node."""
    settings = mirror_settings(pod_spec)
    last = {name: values[-1].strip().lower() for name, values in settings.items()}
    labels = {"=".join(label) for label in (node or {}).get("metadata", {}).get("labels", {}).items()}
    selectors = (set(one.partition(":")[0].split(",")) for one in settings.get("warm-on", []))
    return (
        not {last.get("keep-layers", "on"), last.get("warm-updates", "off")} <= {"false", "0", "no", "off"}
        or last.get("min-copies", "1") != "1"
        or not last.keys().isdisjoint({"warm", "config"})
        or any(node is None or selector <= labels for selector in selectors)
    )


def survey(kubectl: Kubectl, pod_specs: Mapping[str, Json], nodes: Mapping[str, Json]) -> Survey:
    """Check the mirrors in `pod_specs`, by node name. `nodes` has the Nodes that the user may see."""
    kubectl.environment()  # Log in now if that is due, and not once in each thread.
    deadline, refusals = time.monotonic() + READ_TIMEOUT, list[str]()

    def read(name: str) -> list[Threshold] | str:
        if (floor := floor_of(pod_specs[name])) is None:
            return "the mirror takes its settings from a file, a ConfigMap or a Secret"
        if name in nodes and not is_ready(nodes[name]):
            return "the node is not ready"
        if refusals or time.monotonic() > deadline:
            return refusals[0] if refusals else f"reading all kubelets takes over {READ_TIMEOUT:.0f} s"
        try:
            return _read_thresholds(kubectl, name, floor)
        except ForbiddenError:
            refusals.append("reading a kubelet's settings needs the right to get nodes/proxy")
            return refusals[0]
        except (click.ClickException, LookupError, TypeError, ValueError):
            return "the kubelet did not report its settings and disks"

    # Names sort by node pool, and this order reaches every pool early.
    names = sorted(pod_specs, key=lambda name: zlib.crc32(name.encode()))
    names = [name for name in names if may_store(pod_specs[name], nodes.get(name))]
    found = Survey()
    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        for name, result in zip(names, pool.map(read, names), strict=True):
            if isinstance(result, str):
                found.unread.setdefault(result, []).append(name)
            else:
                found.thresholds += result
    return found


def _read_thresholds(kubectl: Kubectl, node: str, floor: str) -> list[Threshold]:
    """Every file system counts, because the kubelet does not tell which one holds containerd's content."""
    proxy, stats = f"/api/v1/nodes/{node}/proxy", Json()
    config = kubectl.raw(f"{proxy}/configz")["kubeletconfig"]

    def percent(amount: str, signal: str) -> float:
        if amount.endswith("%"):
            return float(amount[:-1])
        stats.update(stats or kubectl.raw(f"{proxy}/stats/summary")["node"])
        disk = stats["fs"] if signal.startswith("nodefs") else stats["runtime"]["imageFs"]
        total = disk["capacityBytes"] if signal.endswith("available") else disk.get("inodes")
        return 100 * parse_quantity(amount) / total if total else 0

    found = []
    for kind in ("evictionHard", "evictionSoft"):
        for signal, amount in (config.get(kind) or {}).items():
            if _SIGNAL.fullmatch(signal) and amount not in {"0%", "100%"}:  # Both turn a threshold off.
                # Once a threshold is met, evictions go on until the minimum reclaim is free too.
                reclaim = (config.get("evictionMinimumReclaim") or {}).get(signal)
                level = percent(amount, signal) + percent(reclaim or "0%", signal)
                setting = f"{kind} {signal}: {amount}" + f", evictionMinimumReclaim: {reclaim}" * bool(
                    reclaim
                )
                is_crossed = level > 0 and percent(_kept_free(floor, signal), signal) <= level
                found.append(Threshold(level, node, setting, is_crossed))
    return found


def _kept_free(floor: str, signal: str) -> str:
    """Return how much of a signal's resource a floor leaves free, in the kubelet's notation."""
    is_bytes = signal.endswith("available")
    if not (match := _FLOOR.fullmatch(floor.upper())):
        return f"{SOFT_FLOOR if is_bytes else DEFAULT_FLOOR}%"
    number, unit = match.groups()
    if unit == "%" or not float(number):
        return f"{number}%"
    return f"{number}{unit and f'{unit}i'}" if is_bytes else f"{DEFAULT_FLOOR}%"


def parse_quantity(text: str) -> float:
    """Parse a Kubernetes quantity, such as `10Gi`, `500M` or `1e9`."""
    number, prefix, binary = _QUANTITY.findall(text)[0]
    return float(number) * float(1024 if binary else 1000) ** int(_POWERS[prefix])
