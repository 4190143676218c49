"""Builds the status page's tree of how an image spreads from the registry through the nodes.

Pieces come from several sources, so an image's transfers form a graph that may have cycles. The page
shows a spanning tree of that graph, which prefers active transfers and then the largest ones.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from spegel_gossip.diagnostics.cluster.health import natural_order
from spegel_gossip.diagnostics.cluster.reports import Link, PullProgress
from spegel_gossip.diagnostics.cluster.shapes import RolloutShape, TreeNodeShape
from spegel_gossip.ledger.downloads import REGISTRY

MAX_ROWS: Final = 40
"""Maximum number of nodes shown per roll-out tree. The path to the slowest transfer is always added."""

MIN_SHARE: Final = 0.02
"""A finished transfer is hidden if it carried less than this fraction of the pull's bytes.

Such a transfer is too short for a meaningful rate.
"""

RATE_TOLERANCE: Final = 1.25
"""When looking for the slowest transfer, rates up to this multiple of the lowest count as equally slow."""

_Links = Mapping[str, list[Link]]
"""Maps each node's name to its incoming transfers."""


def rollout(image: str, pulls: Mapping[str, PullProgress]) -> RolloutShape:
    """Build the tree that shows which node downloads an image from which. `pulls` is keyed by node name."""
    links = {
        node: [link for link in pull.links if link.is_active or link.received >= MIN_SHARE * pull.total]
        for node, pull in pulls.items()
    }
    parents = _spanning_tree(links)
    slowest = _slowest_link(links)
    rows = list(_depth_first(parents))
    shown = {name for name, _ in sorted(rows, key=lambda row: row[1])[:MAX_ROWS]}
    ancestor = None if slowest is None else slowest[1]
    while ancestor is not None:
        shown.add(ancestor)
        ancestor = parents[ancestor]

    def row(name: str, depth: int) -> TreeNodeShape:
        pull = pulls.get(name, PullProgress(image, "source", 0, ()))
        inbound = sorted(links.get(name, ()), key=lambda link: (link.source != parents[name], -link.received))
        return {
            "name": name,
            "depth": depth,
            "state": pull.state,
            "received": sum(link.received for link in pull.links),
            "total": pull.total,
            "links": [
                {
                    "source": link.source,
                    "received": link.received,
                    "rate": link.rate,
                    "active": link.is_active,
                    "slowest": (link.source, name) == slowest,
                }
                for link in inbound
            ],
        }

    all_links = [link for pull in pulls.values() for link in pull.links]
    return {
        "image": image,
        "nodes": len(pulls),
        "done": sum(pull.state == "done" for pull in pulls.values()),
        "upstream": sum(link.received for link in all_links if link.source == REGISTRY),
        "peers": sum(link.received for link in all_links if link.source != REGISTRY),
        "tree": [row(name, depth) for name, depth in rows if name in shown],
        "more": len(rows) - len(shown),
    }


def _spanning_tree(links: _Links) -> dict[str, str | None]:
    """Return each node's parent in a spanning tree of the transfers (Prim's algorithm).

    Roots have the parent None. They include the registry and the nodes that only upload.
    """
    outbound = defaultdict(list)
    for node, inbound in links.items():
        for link in inbound:
            outbound[link.source].append((not link.is_active, -link.received, node, link.source))
    parents: dict[str, str | None] = {}
    frontier: list[tuple[bool, int, str, str]] = []

    def attach(node: str, parent: str | None) -> None:
        if node not in parents:
            parents[node] = parent
            for edge in outbound.get(node, ()):
                heapq.heappush(frontier, edge)

    for root in sorted(source for source in outbound if not links.get(source)):
        attach(root, None)
    for node in sorted(links, key=natural_order):
        while frontier:
            attach(*heapq.heappop(frontier)[2:])
        attach(node, None)  # No root leads here: it is waiting for a source, or part of a closed cycle.
    return parents


def _depth_first(parents: Mapping[str, str | None]) -> Iterator[tuple[str, int]]:
    children = defaultdict(list)
    for node in sorted(parents, key=natural_order, reverse=True):
        children[parents[node]].append(node)
    stack = [(root, 0) for root in children[None]]
    while stack:
        node, depth = stack.pop()
        yield node, depth
        stack += [(child, depth + 1) for child in children[node]]


def _slowest_link(links: _Links) -> tuple[str, str] | None:
    """Return the node that downloads most slowly, after its main source. Active downloads are preferred.

    One link's rate says little, because a node spreads its requests over all of its sources.
    """
    edges = [(_combine(inbound), node) for node, inbound in links.items() if inbound]
    if len(edges) <= 1:
        return None
    edges = [(link, node) for link, node in edges if link.is_active] or edges
    limit = RATE_TOLERANCE * min(link.rate for link, _ in edges)
    slow = [(link, node) for link, node in edges if link.rate <= limit]
    # A node cannot forward faster than it receives, so the first slow link of a chain is the cause.
    starved = {node for _, node in slow}
    link, node = min(slow, key=lambda edge: (edge[0].source in starved, edge[0].rate, edge[1]))
    return link.source, node


def _combine(inbound: list[Link]) -> Link:
    """Return a node's main link, with the total rate of the links in use."""
    in_use = [link for link in inbound if link.is_active] or inbound
    main = max(in_use, key=lambda link: link.received)
    return Link(main.source, main.received, sum(link.rate for link in in_use), main.is_active)
