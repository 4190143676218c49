"""Warns where the kubelet's image collection and what the mirror stores work against each other.

These are never failures, and the installer raises no floor for them. A floor above an early collection gives
up much of the disk, so the operator chooses.
"""

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass

from kubectl_spegel_gossip.eviction import VALUE, ImageCollector, KubeletSettings
from kubectl_spegel_gossip.output import format_names


@dataclass(frozen=True, kw_only=True)
class CollectionWarning:
    title: str
    nodes: list[str]
    summary: str
    remedy: str


def collection_warnings(
    kubelets: KubeletSettings, with_imports: Container[str]
) -> Iterator[CollectionWarning]:
    """`with_imports` names the nodes that have, or may have, an imported image that is not pinned."""
    collectors = sorted(kubelets.collectors, key=lambda one: (one.high_threshold, one.node))
    by_age = [one for one in collectors if one.has_copies and one.maximum_age]
    by_usage = [one for one in collectors if one.undoes_copies]
    of_imports = [one for one in collectors if one.endangers_imports and one.node in with_imports]
    # One value ends all findings about the floor.
    floor = min(max([kubelets.safe_floor, *(one.begins_at + 1 for one in by_usage + of_imports)]), 100)
    raise_floor = f"set the chart value {VALUE} to {floor}%"
    if by_age:
        yield _warning(
            "the kubelet keeps removing spares and warm images",
            by_age,
            summary=f"the kubelet of {by_age[0].node} removes images that no pod has used for "
            f"{by_age[0].maximum_age} (imageMaximumGCAge)",
            remedy="unset imageMaximumGCAge and restart the mirrors, or turn off spares and warming",
        )
    if by_usage:
        yield _warning(
            "spares and warm images can fill the disk until the kubelet removes them",
            by_usage,
            summary=_describe_threshold(by_usage[0]),
            remedy=f"{raise_floor}, or raise imageGCHighThresholdPercent",
        )
    if of_imports:
        yield _warning(
            "what the mirror stores can make the kubelet remove imported images",
            of_imports,
            summary=_describe_threshold(of_imports[0]),
            remedy="pin any image that was imported or built on a node, with `ctr -n k8s.io images label "
            f"IMAGE io.cri-containerd.pinned=pinned`, or {raise_floor}",
        )


def _warning(
    problem: str, collectors: Sequence[ImageCollector], *, summary: str, remedy: str
) -> CollectionWarning:
    nodes = sorted(one.node for one in collectors)
    return CollectionWarning(
        title=f"{problem} on {format_names(nodes)}", nodes=nodes, summary=summary, remedy=remedy
    )


def _describe_threshold(collector: ImageCollector) -> str:
    return (
        f"the kubelet of {collector.node} removes unused images below {collector.begins_at}% free "
        f"(imageGCHighThresholdPercent: {collector.high_threshold})"
    )
