"""`spegel-gossip prefetch`: pull an image onto nodes ahead of use."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import click

from spegel_gossip.cli.inspect import admin_options
from spegel_gossip.cli.output import ProgressView, print_json, print_line, view
from spegel_gossip.cli.pull_push import reference_argument
from spegel_gossip.diagnostics.admin.client import admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import PrefetchNodeShape, PrefetchShape
from spegel_gossip.util.findings import format_bytes

POLL_INTERVAL: Final = 0.5
"""Seconds between progress updates."""

_ENDED = ("done", "failed")
_CREDENTIALS = (
    "the registry requires a login. Prefetch uses only the credentials in containerd's configuration, not "
    "imagePullSecrets: see docs/tasks/prefetch.md#private-images"
)


@click.command("prefetch")
@click.argument("image", metavar="IMAGE")
@click.option(
    "--nodes",
    default="all",
    show_default=True,
    metavar="all|zone|N",
    help="Which nodes pull the image: all, those in this node's zone, or N nodes.",
)
@click.option(
    "--at-once",
    type=click.IntRange(min=1, max=256),
    default=64,
    show_default=True,
    help="Maximum number of nodes that pull the image at the same time.",
)
@admin_options
def prefetch(image: str, nodes: str, at_once: int, as_json: bool, socket: Path) -> None:
    """Pull IMAGE onto all nodes, those in this node's zone, or N nodes spread over the zones.

    Each node pulls through its own mirror, so the registry sends each blob once. Only the credentials in
    containerd's own configuration are used; an image that needs a pod's imagePullSecrets cannot be
    prefetched.

    Ctrl-C cancels the prefetch. The exit code is 1 if any node fails.
    """
    arguments = {"image": str(reference_argument(image)), "nodes": nodes, "at_once": str(at_once)}
    response: PrefetchShape = admin_post(socket, "/prefetch", arguments)
    response = _follow(socket, response, is_silent=as_json)
    failed = [node for node in response["nodes"] if node["state"] == "failed"]
    if as_json:
        print_json(response)
    else:
        _summarize(response, failed)
    if failed or not response["nodes"]:
        raise click.exceptions.Exit(1)


def _follow(socket: Path, response: PrefetchShape, *, is_silent: bool) -> PrefetchShape:
    id_ = response["id"]
    with view(is_silent=is_silent) as display:
        try:
            while True:
                for node in response["nodes"]:
                    _show(display, node)
                if response["ended"]:
                    return response
                time.sleep(POLL_INTERVAL)  # noqa: TID251 - no event loop runs in this process
                response = admin_get(socket, "/prefetch", {"id": id_})
        except KeyboardInterrupt:
            admin_post(socket, "/prefetch/stop", {"id": id_})
            raise


def _summarize(response: PrefetchShape, failed: list[PrefetchNodeShape]) -> None:
    nodes = response["nodes"]
    upstream, peers = (sum(node[origin] for node in nodes) for origin in ("upstream", "peers"))
    print_line(
        f"{response['image']}: {len(nodes) - len(failed)} of {len(nodes)} nodes have it; "
        f"{format_bytes(upstream)} from the registry, {format_bytes(peers)} from other nodes"
    )
    if any(node["problem"] == "unauthorised" for node in failed):
        print_line(_CREDENTIALS, err=True)
    bypassed = [node["name"] for node in nodes if _has_bypassed(node)]
    if bypassed:
        some = ", ".join(bypassed[:5])
        print_line(
            f"{len(bypassed)} of {len(nodes)} nodes bypassed their mirror ({some}): run `spegel-gossip "
            "doctor` on those nodes",
            err=True,
        )


def _has_bypassed(node: PrefetchNodeShape) -> bool:
    return node["state"] == "done" and node["total"] > 0 and not node["upstream"] + node["peers"]


def _show(display: ProgressView, node: PrefetchNodeShape) -> None:
    if node["state"] == "waiting":
        return
    # A total of 0 draws a full bar, which is only right if there was nothing to download.
    total = node["total"] or {"pulling": None, "failed": 1}.get(node["state"], 0)
    display.update(
        node["name"], describe(node), completed=node["here"], total=total, is_done=node["state"] in _ENDED
    )


def describe(node: PrefetchNodeShape) -> str:
    match node["state"]:
        case "failed":
            return f"failed ({node['problem']}): {node['detail']}"
        case "done" if not node["total"]:
            return "already present"
        case "done":
            upstream, peers = format_bytes(node["upstream"]), format_bytes(node["peers"])
            sources = f"{upstream} from the registry, {peers} from nodes"
            return f"{format_bytes(node['total'])} in {node['seconds']:.1f} s, {sources}"
        case state:
            return state
