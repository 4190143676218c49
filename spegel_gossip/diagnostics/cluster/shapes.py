"""The JSON of the cluster view. Keys are added, never renamed; docs/cluster.md describes each."""

from __future__ import annotations

from typing import TypedDict


class ProblemShape(TypedDict):
    """Equal findings of several nodes. `summary` and `remedy` are those of the first node."""

    check: str
    level: str
    title: str
    nodes: list[str]
    summary: str
    remedy: str
    link: str


class CheckShape(TypedDict):
    """How many nodes are at each level of one check."""

    check: str
    ok: int
    warn: int
    fail: int


class HealthShape(TypedDict):
    """GET /cluster/findings."""

    cluster: str
    node: str
    level: str
    members: int
    responded: int
    versions: dict[str, int]
    checks: list[CheckShape]
    findings: list[ProblemShape]


class ClusterImageShape(TypedDict):
    name: str
    digest: str
    size: int
    platforms: dict[str, int]
    copies: int
    wanted: int
    zones: list[str]
    holders: list[str]
    risk: str


class CatalogShape(TypedDict):
    """GET /cluster/images."""

    images: list[ClusterImageShape]
    total: int
    at_risk: int
    members: int
    missing: dict[str, str]
    truncated: bool


class LinkShape(TypedDict):
    source: str
    received: int
    rate: int
    active: bool
    slowest: bool


class TreeNodeShape(TypedDict):
    """One row of a roll-out's tree. The first link, if any, leads to its parent."""

    name: str
    depth: int
    state: str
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
    """GET /api/cluster.json."""

    health: HealthShape
    upstream: int
    peers: int
    registries_down: dict[str, int]
    rollouts: list[RolloutShape]
    more: int
