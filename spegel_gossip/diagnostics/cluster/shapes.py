"""The JSON types of the cluster-wide reports. Keys are added but never renamed."""

from __future__ import annotations

from typing import TypedDict


class ProblemShape(TypedDict):
    """A failed health check and the nodes that report it. `summary` and `remedy` are those of `nodes[0]`."""

    check: str
    level: str
    title: str
    nodes: list[str]
    summary: str
    remedy: str
    link: str


class CheckShape(TypedDict):
    """The number of nodes on which one health check passed, warned and failed."""

    check: str
    ok: int
    warn: int
    fail: int


class HealthShape(TypedDict):
    """The response to `GET /cluster/findings`: the merged health check results of all members."""

    cluster: str
    node: str
    """The node that was asked."""

    level: str
    """`ok`, `warn` or `fail`."""

    members: int
    """Number of live members."""

    responded: int
    versions: dict[str, int]
    """Number of members by release."""

    checks: list[CheckShape]
    findings: list[ProblemShape]


class ClusterImageShape(TypedDict):
    name: str
    digest: str
    size: int
    """The compressed size of the largest platform."""

    platforms: dict[str, int]
    """Number of complete copies by platform."""

    copies: int
    wanted: int
    zones: list[str]
    holders: list[str]
    """Some of the nodes that hold the image."""

    risk: str
    """Why the image is at risk, or empty."""

    warm: int
    """The number of nodes that have unpacked the image ahead of a pull."""


class CatalogShape(TypedDict):
    """The response to `GET /cluster/images`: the images in the cluster and their numbers of copies."""

    images: list[ClusterImageShape]
    total: int
    at_risk: int
    members: int
    missing: dict[str, str]
    """For each member that is not counted, the reason."""

    truncated: bool


class LinkShape(TypedDict):
    source: str
    received: int
    rate: int
    active: bool
    slowest: bool


class TreeNodeShape(TypedDict):
    """One node in an image's distribution tree. `links` lists its download sources, its tree parent first."""

    name: str
    """Empty for the registry."""

    depth: int
    state: str
    """`source`, `pulling`, `stalled` or `done`."""

    received: int
    total: int
    links: list[LinkShape]


class RolloutShape(TypedDict):
    image: str
    nodes: int
    done: int
    upstream: int
    peers: int
    tree: list[TreeNodeShape]
    more: int


class OverviewShape(TypedDict):
    """The response to `GET /api/cluster.json`: the cluster's health, traffic and current roll-outs."""

    health: HealthShape
    upstream: int
    peers: int
    registries_down: dict[str, int]
    rollouts: list[RolloutShape]
    more: int
