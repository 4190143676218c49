"""Says whether the startup taint harms a cluster or has delayed a pod, from Kubernetes objects, without I/O.

None of this needs a mirror, because the taint and its policy can outlast the release.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.kubectl import Json, unix_time
from kubectl_spegel_gossip.output import format_names
from kubectl_spegel_gossip.pod_checks import tolerates
from kubectl_spegel_gossip.releases import Release, mirror_settings

POLICY_ANNOTATION: Final = "spegel-gossip/taint-policy"
REMOVED_EVENT: Final = "StartupTaintRemoved"
KEY_ANNOTATION: Final = "spegel-gossip/taint"
SLOT_DURATION: Final = 20
DEFAULT_TIMEOUT: Final = 120.0

GRACE: Final = 30.0
"""Seconds by which a removal, a renewal or the scheduler may be late, or this machine's clock ahead."""

_UNITS: Final = {"w": 604_800, "d": 86_400, "h": 3_600, "ms": 0.001, "mil": 0.001, "m": 60, "s": 1, "": 1}
"""Seconds, by the first letters of a unit."""

_DURATION_PART = re.compile(rf"(\d+(?:\.\d+)?) ?({'|'.join(_UNITS)})")
_KEY = re.compile(r'taint\.key == "([^"]+)"')
_POOLS: Final = "first remove it from any node pool that sets it, and from Karpenter's startupTaints"


@dataclass(frozen=True)
class TaintProblem:
    level: str
    title: str
    summary: str
    remedy: str
    nodes: Sequence[str] = ()


@dataclass(frozen=True)
class Policy:
    """A MutatingAdmissionPolicy of the chart."""

    name: str
    key: str


def our_policies(policies: Sequence[Json]) -> Iterator[Policy]:
    for policy in policies:
        conditions = {one["name"]: one["expression"] for one in policy["spec"].get("matchConditions", [])}
        key = _KEY.search(conditions.get("lacks-the-taint", ""))
        if key and "the-mirror-selects-it" in conditions:
            yield Policy(policy["metadata"]["name"], key[1])


def check_taints(
    nodes: Sequence[Json],
    policies: Mapping[Policy, Sequence[Json] | None],
    releases: Sequence[Release],
    *,
    now: float,
) -> list[TaintProblem]:
    """`policies` has the ClusterRoles that are each policy's lease, or None if the user may not list them."""
    timeouts = dict(filter(None, map(_removed_taint, releases)))
    found = [_check_policy(one, leases, releases, now) for one, leases in policies.items()]
    keys = _our_keys(nodes, {*timeouts, *(policy.key for policy in policies)})
    found += (_check_nodes(nodes, key, timeouts.get(key), now) for key in sorted(keys))
    return [problem for problem in found if problem]


def tainted_nodes(nodes: Sequence[Json], releases: Sequence[Release]) -> list[str]:
    keys = _our_keys(nodes, {key for key, _ in filter(None, map(_removed_taint, releases))})
    return sorted(node["metadata"]["name"] for node in nodes if keys & _keys(node))


def _keys(node: Json) -> set[str]:
    return {taint["key"] for taint in node["spec"].get("taints", [])}


def _our_keys(nodes: Sequence[Json], known: set[str]) -> set[str]:
    # After an uninstall, only its name tells our taint from others.
    return {key for node in nodes for key in _keys(node) if key in known or key.endswith("/spegel-gossip")}


def _removed_taint(release: Release) -> tuple[str, float] | None:
    """Return the key of the taint that a release removes, and its timeout."""
    key = _setting(release, "startup-taint")
    return (key, parse_timeout(_setting(release, "startup-taint-timeout"))) if key else None


def _setting(release: Release, flag: str) -> str:
    return mirror_settings(release.pod_spec).get(flag, [""])[-1]


def parse_timeout(text: str) -> float:
    """Return the seconds of any duration that a mirror accepts, or the default if there is none."""
    parts = _DURATION_PART.findall(text.lower())
    return sum(float(count) * _UNITS[unit] for count, unit in parts) or DEFAULT_TIMEOUT


def _asks_for(release: Release, policy: Policy) -> bool:
    if release.daemonset:
        return bool(
            release.daemonset["metadata"].get("annotations", {}).get(POLICY_ANNOTATION) == policy.name
        )
    removed = _removed_taint(release)
    return removed is not None and removed[0] == policy.key


def _check_policy(
    policy: Policy, leases: Sequence[Json] | None, releases: Sequence[Release], now: float
) -> TaintProblem | None:
    release = next((one for one in releases if _asks_for(one, policy)), None)
    if release is None:
        delete = f"run `kubectl delete mutatingadmissionpolicybinding,mutatingadmissionpolicy {policy.name}`"
        title = f"the admission policy {policy.name} is left over"
        cost = "no release uses it; it adds no taint, but new Nodes wait for any authorization webhook"
        return TaintProblem("warn", title, cost, delete)
    if leases is not None and _expires_at(leases) + GRACE < now:
        return TaintProblem(
            "warn",
            "new nodes get no startup taint, so their first images may come from the registry",
            "the pod that removes the taint is starting, or does not work",
            f"see `kubectl -n {release.namespace} describe pods {policy.name}`, and if that pod runs, "
            f"`kubectl -n {release.namespace} logs deployment/{policy.name}`",
        )
    return None


def _expires_at(leases: Sequence[Json]) -> float:
    rules = (rule for lease in leases for rule in lease.get("rules") or [])
    names = (name for rule in rules for name in rule.get("resourceNames", []))
    return max(((int(name) + 1) * SLOT_DURATION for name in names if name.isdecimal()), default=0.0)


def _check_nodes(nodes: Sequence[Json], key: str, timeout: float | None, now: float) -> TaintProblem | None:
    names = sorted(
        node["metadata"]["name"]
        for node in nodes
        if key in _keys(node)
        if timeout is None or now - unix_time(node["metadata"]["creationTimestamp"]) > timeout + GRACE
    )
    if not names:
        return None
    title = f"the startup taint keeps pods off {format_names(names)}"
    remedy = f"run `kubectl taint nodes {' '.join(names)} {key}-`"
    if timeout is None:
        return TaintProblem("fail", title, f"no release removes {key}", f"{_POOLS}; then {remedy}", names)
    return TaintProblem("fail", title, f"{key} has outlasted its timeout of {timeout:g} s", remedy, names)


def scheduled_at(pod: Json) -> float | None:
    return _true_since(pod, "PodScheduled")


@dataclass(frozen=True, order=True)
class TaintWait:
    seconds: float = 0.0
    key: str = ""
    node_age: float = 0.0
    """Seconds from the Node's creation to the taint's removal."""

    def has_timed_out(self, releases: Sequence[Release]) -> bool:
        """Return whether a timeout ended the wait: that of the other mirrors, or of the node's sidecar."""
        timeouts = (
            parse_timeout(text)
            for release in releases
            if _setting(release, "startup-taint") == self.key
            for flag in ("startup-taint-timeout", "timeout")
            if (text := _setting(release, flag))
        )
        # The API server's times are whole seconds.
        return self.node_age + 1 >= min(timeouts, default=DEFAULT_TIMEOUT)


def taint_wait(pod: Json, node: Json, node_events: Sequence[Json]) -> TaintWait:
    """Return for how long the startup taint alone kept a pod off its node.

    The scheduler does not name a taint. So this needs the event of the removal, just before the scheduling.
    """
    placed_at = scheduled_at(pod)
    if placed_at is None:
        return TaintWait()
    waits = [TaintWait()]
    for event in (one for one in node_events if one.get("reason") == REMOVED_EVENT):
        key = event["metadata"].get("annotations", {}).get(KEY_ANNOTATION, "")
        taint = {"key": key, "value": "true", "effect": "NoSchedule"}
        removed_at = unix_time(event["firstTimestamp"])
        # Both times are rounded down, and the event's is taken after the removal.
        is_cause = -1 <= placed_at - removed_at <= GRACE
        if is_cause and not any(tolerates(one, taint) for one in pod["spec"].get("tolerations", [])):
            pod_at, node_at = (unix_time(one["metadata"]["creationTimestamp"]) for one in (pod, node))
            ready_at = _true_since(node, "Ready") or 0.0
            # A node that became ready later has been down since, which says nothing about its start.
            began_at = max(pod_at, node_at, ready_at if ready_at <= placed_at else 0.0)
            waits.append(TaintWait(removed_at - began_at, taint["key"], removed_at - node_at))
    return max(waits)


def _true_since(kube_object: Json, condition: str) -> float | None:
    for one in kube_object["status"].get("conditions", []):
        if (one["type"], one["status"]) == (condition, "True") and one.get("lastTransitionTime"):
            return unix_time(one["lastTransitionTime"])
    return None
