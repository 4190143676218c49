"""Finds the nodes on which no pod has outage cover, because they have no working mirror."""

from collections.abc import Sequence
from typing import Final

from kubectl_spegel_gossip.kubectl import Json
from kubectl_spegel_gossip.output import PROGRAM
from kubectl_spegel_gossip.pod_checks import UNIT_LABEL, exclusion
from kubectl_spegel_gossip.releases import Release, is_ready

_ASK_DOCTOR: Final = f"run `{PROGRAM} doctor`, which says why"


class LeftOut:
    def __init__(self, release: Release, nodes: Sequence[Json] | None, pods: Sequence[Json]) -> None:
        """`nodes` is None if the user may not list them. Only the nodes of `pods` are known then."""
        self._release = release
        self._nodes = {node["metadata"]["name"]: node for node in nodes or ()}
        self._down = {name for name, node in self._nodes.items() if not is_ready(node)}
        units = {
            name
            for name, node in self._nodes.items()
            if node["metadata"].get("labels", {}).get(UNIT_LABEL) == "true"
        }
        self.served = ({mirror.node for mirror in release.mirrors if mirror.is_ready} | units) - self._down
        known = {*self._nodes, *(mirror.node for mirror in release.mirrors)}
        if nodes is None:
            known.update(pod["spec"].get("nodeName") or "" for pod in pods)
        self.names = sorted(known - self.served - {""})

    def includes(self, member: str) -> bool:
        """`member` is a node's name, or the peer address of a mirror that has never joined."""
        host = member.rpartition(":")[0].strip("[]")
        owners = (one.node for one in self._release.mirrors if one.pod["status"].get("podIP") == host)
        return next(owners, member) in self.names

    def is_no_node(self, member: str) -> bool:
        """Return whether a member is known to run no pods, as after the deletion of its Node."""
        return bool(self._nodes) and ":" not in member and member not in {*self.served, *self.names}

    def confining(self, pod_spec: Json) -> tuple[str, ...]:
        """Return the nodes that a pod is on or may be scheduled on, if none of them has a working mirror.

        A node that is down does not count, because its pods get replaced elsewhere.
        """
        if not self.names:
            return ()
        if node := pod_spec.get("nodeName"):
            return (node,) if node in self.names and node not in self._down else ()
        possible = []
        for name, node in self._nodes.items():
            if name not in self._down and exclusion(node, pod_spec) is None:
                if name in self.served:
                    return ()
                possible.append(name)
        return tuple(sorted(possible))

    def remedy(self, name: str) -> str:
        node = self._nodes.get(name)
        if node is None or (excluded := exclusion(node, self._release.pod_spec)) is None:
            return _ASK_DOCTOR
        return "change the chart's {1}, which keeps the mirror's pod away: {0}".format(*excluded)
