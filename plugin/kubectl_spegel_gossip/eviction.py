"""Compares `minFreeSpace` with the kubelets' thresholds for eviction and for image collection.

`doctor` and the installer read the kubelets' settings with the user's rights, which a mirror lacks.
"""

import math
import re
import time
import zlib
from collections.abc import Container, Iterator, Mapping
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

IMPORT_FLOOR: Final = 16.5
"""The percentage that stays free in any case while a node has an imported image that is not pinned."""

ASSUMED_THRESHOLD: Final = 15
DEFAULT_HIGH_THRESHOLD: Final = 85

PARALLEL_READS: Final = 8
READ_TIMEOUT: Final = 60.0
"""Seconds for reading all kubelets. At the limit, the rest count as not read."""

_MALFORMED: Final = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)
"""What reading a response of the wrong shape raises."""

_OFF: Final = frozenset({"false", "0", "no", "off"})
_SIGNAL: Final = re.compile(r"(node|image|container)fs\.(available|inodesFree)")
_FLOOR: Final = re.compile(r"(\d+(?:\.\d+)?) ?(%|[KMGT]?)I?B?")
_QUANTITY: Final = re.compile(r"(.+?)([numkKMGTPE]?)(i?)$")
_POWERS: Final = {"n": -3, "u": -2, "m": -1, "": 0, "k": 1, "K": 1, "M": 2, "G": 3, "T": 4, "P": 5, "E": 6}


@dataclass(frozen=True, order=True)
class Threshold:
    ends_at: float
    """The free percentage of the disk up to which evictions go on, which includes the minimum reclaim."""

    begins_at: float
    kept_free: float
    """The percentage that the mirror leaves free."""

    node: str
    setting: str

    @property
    def is_crossed(self) -> bool:
        """Whether the mirror can cause evictions, or prolong them."""
        return self.ends_at > 0 and self.kept_free <= self.ends_at

    @property
    def can_be_triggered(self) -> bool:
        return self.begins_at > 0 and self.kept_free <= self.begins_at

    def __str__(self) -> str:
        text = f"the kubelet of {self.node} evicts pods below {self.begins_at:.3g}% free"
        if self.ends_at > self.begins_at:
            text += f", and goes on until {self.ends_at:.3g}% is free"
        return f"{text} ({self.setting})"


@dataclass(frozen=True, kw_only=True)
class ImageCollector:
    """When a node's kubelet removes unused images, and what the mirror stores there."""

    node: str
    high_threshold: int
    maximum_age: str
    """Empty if images are not removed by age."""

    kept_free: float
    has_copies: bool

    @property
    def begins_at(self) -> int:
        """The free percentage below which images go. The kubelet rounds the usage up, and 100 means never."""
        return 0 if self.high_threshold >= 100 else 101 - self.high_threshold

    @property
    def undoes_copies(self) -> bool:
        return self.has_copies and self.kept_free < self.begins_at

    @property
    def endangers_imports(self) -> bool:
        return max(self.kept_free, IMPORT_FLOOR) <= self.begins_at


@dataclass
class KubeletSettings:
    thresholds: list[Threshold] = field(default_factory=list)
    collectors: list[ImageCollector] = field(default_factory=list)
    unread: dict[str, list[str]] = field(default_factory=dict)
    """The nodes whose thresholds are unknown, by reason."""

    def without_idle(self, without_kept_layers: Container[str]) -> KubeletSettings:
        """Leave out the nodes on which the mirror stores neither layers nor copies."""
        collectors = [one for one in self.collectors if one.has_copies or one.node not in without_kept_layers]
        storing = {one.node for one in collectors}
        return KubeletSettings(
            [one for one in self.thresholds if one.node in storing], collectors, self.unread
        )

    @property
    def endangered(self) -> list[str]:
        """The nodes on which the mirror can cause evictions or, if there are none, prolong them."""
        return sorted({one.node for one in self._worst_thresholds()})

    @property
    def can_cause_evictions(self) -> bool:
        return any(one.can_be_triggered for one in self.thresholds)

    @property
    def danger(self) -> str:
        verb = "cause" if self.can_cause_evictions else "prolong"
        return f"what the mirror stores can {verb} evictions on {format_names(self.endangered)}"

    @property
    def cause(self) -> str:
        return str(max(self._worst_thresholds()))

    @property
    def safe_floor(self) -> int:
        """The percentage that is a point above every eviction threshold."""
        levels = [one.ends_at for one in self.thresholds]
        if self.unread:
            levels.append(ASSUMED_THRESHOLD)
        return min(math.ceil(max(levels, default=0)) + 1, 100)

    def _worst_thresholds(self) -> list[Threshold]:
        triggered = [one for one in self.thresholds if one.can_be_triggered]
        return triggered or [one for one in self.thresholds if one.is_crossed]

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
    keeps_layers = settings.get("keep-layers", ["on"])[-1].strip().lower() not in _OFF
    return keeps_layers or "config" in settings or _may_store_copies(pod_spec, node)


def _may_store_copies(pod_spec: Json, node: Json | None) -> bool:
    settings = mirror_settings(pod_spec)
    last = {name: values[-1].strip().lower() for name, values in settings.items()}
    labels = {"=".join(label) for label in (node or {}).get("metadata", {}).get("labels", {}).items()}
    selectors = (set(one.partition(":")[0].split(",")) for one in settings.get("warm-on", []))
    return (
        last.get("warm-updates", "off") not in _OFF
        or last.get("min-copies", "1") != "1"
        or "warm" in last
        or "pod-image" in last
        or any(node is None or selector <= labels for selector in selectors)
    )


def read_kubelets(
    kubectl: Kubectl, pod_specs: Mapping[str, Json], nodes: Mapping[str, Json]
) -> KubeletSettings:
    """Check the mirrors in `pod_specs`, by node name. `nodes` has the Nodes that the user may see."""
    kubectl.environment()  # Log in now if that is due, and not once in each thread.
    deadline = time.monotonic() + READ_TIMEOUT
    refusals: list[str] = []

    def read(name: str) -> tuple[list[Threshold], ImageCollector] | str:
        if (floor := floor_of(pod_specs[name])) is None:
            return "the mirror takes its settings from a file, a ConfigMap or a Secret"
        if name in nodes and not is_ready(nodes[name]):
            return "the node is not ready"
        if refusals or time.monotonic() > deadline:
            return refusals[0] if refusals else f"reading all kubelets takes over {READ_TIMEOUT:.0f} s"
        try:
            kubelet = _KubeletSettings(kubectl, name)
            has_copies = _may_store_copies(pod_specs[name], nodes.get(name))
            return kubelet.thresholds(floor), kubelet.collector(floor, has_copies=has_copies)
        except ForbiddenError:
            refusals.append("reading a kubelet's settings needs the right to get nodes/proxy")
            return refusals[0]
        except (click.ClickException, *_MALFORMED):
            return "the kubelet did not report its settings and disks"

    # Names sort by node pool, and this order reaches every pool early.
    names = sorted(pod_specs, key=lambda name: zlib.crc32(name.encode()))
    names = [name for name in names if may_store(pod_specs[name], nodes.get(name))]
    found = KubeletSettings()
    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        for name, result in zip(names, pool.map(read, names), strict=True):
            if isinstance(result, str):
                found.unread.setdefault(result, []).append(name)
            else:
                thresholds, collector = result
                found.thresholds += thresholds
                found.collectors.append(collector)
    return found


class _KubeletSettings:
    def __init__(self, kubectl: Kubectl, node: str) -> None:
        self._kubectl = kubectl
        self._node = node
        self._config: Json = self._get("configz")["kubeletconfig"]
        self._stats: Json | None = None

    def thresholds(self, floor: str) -> list[Threshold]:
        """Every file system counts, because the kubelet does not tell which holds containerd's content."""
        return [
            self._threshold(kind, signal, amount, floor)
            for kind in ("evictionHard", "evictionSoft")
            for signal, amount in (self._config.get(kind) or {}).items()
            if _SIGNAL.fullmatch(signal) and amount not in {"0%", "100%"}  # Both turn a threshold off.
        ]

    def collector(self, floor: str, *, has_copies: bool) -> ImageCollector:
        age = self._config.get("imageMaximumGCAge", "0s")
        # The default floor never yields to a copy.
        kept_free = _kept_free(floor or f"{DEFAULT_FLOOR}%", "imagefs.available")
        return ImageCollector(
            node=self._node,
            high_threshold=int(self._config.get("imageGCHighThresholdPercent", DEFAULT_HIGH_THRESHOLD)),
            maximum_age="" if age == "0s" else str(age),
            kept_free=self._percent(kept_free, "imagefs.available"),
            has_copies=has_copies,
        )

    def _threshold(self, kind: str, signal: str, amount: str, floor: str) -> Threshold:
        setting = f"{kind} {signal}: {amount}"
        begins_at = ends_at = self._percent(amount, signal)
        if reclaim := (self._config.get("evictionMinimumReclaim") or {}).get(signal):
            setting += f", evictionMinimumReclaim: {reclaim}"
            ends_at += self._percent(reclaim, signal)
        if not math.isfinite(ends_at):
            raise ValueError(f"{setting} is not a finite amount")
        kept_free = self._percent(_kept_free(floor, signal), signal)
        return Threshold(
            ends_at=ends_at, begins_at=begins_at, kept_free=kept_free, node=self._node, setting=setting
        )

    def _percent(self, amount: str, signal: str) -> float:
        if amount.endswith("%"):
            return float(amount[:-1])
        if self._stats is None:
            self._stats = self._get("stats/summary")["node"]
        disk = self._stats["fs"] if signal.startswith("nodefs") else self._stats["runtime"]["imageFs"]
        total = disk["capacityBytes"] if signal.endswith("available") else disk.get("inodes")
        return 100 * parse_quantity(amount) / total if total else 0

    def _get(self, path: str) -> Json:
        return self._kubectl.raw(f"/api/v1/nodes/{self._node}/proxy/{path}")


def _kept_free(floor: str, signal: str) -> str:
    """Return how much of a signal's resource a floor leaves free, in the kubelet's notation."""
    is_bytes = signal.endswith("available")
    if not (match := _FLOOR.fullmatch(floor.upper())):
        return f"{SOFT_FLOOR if is_bytes else DEFAULT_FLOOR}%"
    number, unit = match.groups()
    if unit == "%" or not float(number):
        return f"{number}%"
    if not is_bytes:
        return f"{DEFAULT_FLOOR}%"
    return f"{number}{unit}i" if unit else number


def parse_quantity(text: str) -> float:
    """Parse a Kubernetes quantity, such as `10Gi`, `500M` or `1e9`."""
    number, prefix, binary = _QUANTITY.findall(text)[0]
    return float(number) * float(1024 if binary else 1000) ** int(_POWERS[prefix])
