"""`spegel-gossip prefetch`: have nodes pull an image before anything needs it."""

from __future__ import annotations

import time
from typing import Any, Final

import click

from spegel_gossip.cli.inspect import ask, inspecting, tell
from spegel_gossip.cli.output import ProgressView, human_bytes, print_json, say, view
from spegel_gossip.cli.pull_push import reference_argument
from spegel_gossip.diagnostics.admin.shapes import PrefetchNodeShape, PrefetchShape

LOOK_INTERVAL: Final = 0.5
"""Seconds between two looks at how the nodes stand."""

_ENDED = ("done", "failed")
_CREDENTIALS = (
    "the registry wants credentials. Each node's containerd uses those of its own registry configuration; "
    'pull secrets of pods are not known to it: see docs/operations.md, "Prefetching"'
)


@click.command("prefetch")
@click.argument("image", metavar="IMAGE")
@click.option(
    "--nodes", default="all", show_default=True, metavar="all|zone|N", help="Which nodes are to have it."
)
@click.option(
    "--at-once",
    type=click.IntRange(min=1, max=256),
    default=64,
    show_default=True,
    help="How many nodes pull at the same time.",
)
@inspecting
def prefetch(image: str, nodes: str, at_once: int, as_json: bool, **flags: object) -> None:
    """Have nodes pull IMAGE now: all, those of this node's zone, or N of them spread over the zones.

    Each node's own containerd (or layout) pulls through its own mirror, so the registry sends each
    blob once. The only credentials are those that each containerd is configured with itself: pull
    secrets of pods are not used, so that what only such a secret opens cannot be prefetched.

    Ctrl-C stops it. Exit code 1 if a node does not have the image in the end.
    """
    arguments = {"image": str(reference_argument(image)), "nodes": nodes, "at_once": str(at_once)}
    answer: PrefetchShape = tell(flags, "/prefetch", arguments)
    answer = _follow(flags, answer, is_silent=as_json)
    failed = [node for node in answer["nodes"] if node["state"] == "failed"]
    if as_json:
        print_json(answer)
    else:
        _summarize(answer, failed)
    if failed or not answer["nodes"]:
        raise click.exceptions.Exit(1)


def _follow(flags: dict[str, Any], answer: PrefetchShape, *, is_silent: bool) -> PrefetchShape:
    id_ = answer["id"]
    with view(is_silent=is_silent) as shown:
        try:
            while True:
                for node in answer["nodes"]:
                    _show(shown, node)
                if answer["ended"]:
                    return answer
                time.sleep(LOOK_INTERVAL)  # noqa: TID251 - no event loop runs in this process
                answer = ask(flags, "/prefetch", {"id": id_})
        except KeyboardInterrupt:
            tell(flags, "/prefetch/stop", {"id": id_})
            raise


def _summarize(answer: PrefetchShape, failed: list[PrefetchNodeShape]) -> None:
    nodes = answer["nodes"]
    upstream, peers = (sum(node[origin] for node in nodes) for origin in ("upstream", "peers"))
    say(
        f"{answer['image']}: {len(nodes) - len(failed)} of {len(nodes)} nodes have it; "
        f"{human_bytes(upstream)} from the registry, {human_bytes(peers)} from other nodes"
    )
    if any(node["problem"] == "unauthorised" for node in failed):
        say(_CREDENTIALS, err=True)
    passed_by = [node["name"] for node in nodes if _passed_by(node)]
    if passed_by:
        some = ", ".join(passed_by[:5])
        say(
            f"{len(passed_by)} of {len(nodes)} nodes pulled past their mirror ({some}): their "
            "containerd does not read our hosts.toml; see config_path in docs/installation.md",
            err=True,
        )


def _passed_by(node: PrefetchNodeShape) -> bool:
    return node["state"] == "done" and node["total"] > 0 and not node["upstream"] + node["peers"]


def _show(shown: ProgressView, node: PrefetchNodeShape) -> None:
    if node["state"] == "waiting":
        return
    # Of no bytes a bar is full, which is right where nothing had to come, and only there.
    total = node["total"] or {"pulling": None, "failed": 1}.get(node["state"], 0)
    shown.update(node["name"], words(node), here=node["here"], total=total, is_done=node["state"] in _ENDED)


def words(node: PrefetchNodeShape) -> str:
    """Return how a node stands."""
    match node["state"]:
        case "failed":
            return f"failed ({node['problem']}): {node['detail']}"
        case "done" if not node["total"]:
            return "it was there already"
        case "done":
            sources = (
                f"{human_bytes(node['upstream'])} from the registry, {human_bytes(node['peers'])} from nodes"
            )
            return f"{human_bytes(node['total'])} in {node['seconds']:.1f} s, {sources}"
        case state:
            return state
