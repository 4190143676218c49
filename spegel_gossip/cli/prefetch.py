"""`spegel-gossip prefetch`: pull an image onto nodes ahead of use."""

import json
import sys
import time
from pathlib import Path
from typing import Final

import click
lazy import trio

from spegel_gossip.cli.admin_options import admin_options, reference_argument
from spegel_gossip.cli.output import ProgressView, print_json, print_line, view
from spegel_gossip.diagnostics.admin.client import admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import PrefetchNodeShape, PrefetchShape
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.util.chart_values import with_chart_values
from spegel_gossip.util.findings import format_bytes
lazy from spegel_gossip.client.credentials import matching_logins

POLL_INTERVAL: Final = 0.5
"""Seconds between progress updates."""

MAX_LOGINS_BYTES: Final = 30_000
"""Size of the logins for one image, as JSON. Quoted once more, they still fit in an admin request."""

_ENDED = ("done", "failed")
_CREDENTIALS = (
    "the registry requires a login: give the kubectl plugin a pull secret with --secret NAMESPACE/NAME, or "
    "this command a file with --auth-file"
)


@click.command("prefetch")
@click.argument("image", metavar="IMAGE")
@click.option(
    "--nodes",
    default="all",
    show_default=True,
    metavar="all|zone|N",
    help="Which nodes pull the image: all nodes, the nodes in this node's zone, or N nodes spread over the "
    "zones.",
)
@click.option(
    "--at-once",
    metavar="N",
    type=click.IntRange(min=1, max=256),
    default=64,
    show_default=True,
    help="Maximum number of nodes that pull the image at the same time.",
)
@click.option(
    "--auth-file",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Pull the image onto this node first, using the credentials in FILE (a Docker config.json). The "
    "other nodes then copy the image from the cluster.",
)
@click.option(
    "--force", is_flag=True, help="Skip the check that each node has enough free disk space for the image."
)
# The kubectl plugin sends a Secret's logins on standard input, as JSON, and the Secret's name in this flag.
@click.option("--stdin-secret", hidden=True)
# It sends the names of the Nodes that match its --selector in this flag, joined by commas.
@click.option("--selected-nodes", hidden=True)
# The `cover` of 0.20.0 sends a pod's logins on standard input too, and here how many may pull IMAGE.
@click.option("--grant-tries", type=click.IntRange(min=0), hidden=True)
@admin_options
def prefetch(
    *,
    image: str,
    nodes: str,
    at_once: int,
    auth_file: Path | None,
    force: bool,
    stdin_secret: str | None,
    selected_nodes: str | None,
    grant_tries: int | None,
    as_json: bool,
    socket: Path,
) -> None:
    """Pull IMAGE in advance onto all nodes or some of them.

    Each node pulls through its own mirror, so the registry sends each blob once. Without --auth-file, only
    the credentials in containerd's own configuration are used. With it, a pod still needs its pull secret.

    Ctrl-C cancels the prefetch. The exit code is 1 if any node fails.
    """
    name = reference_argument(image)
    if grant_tries is not None:
        request = {"image": str(name), "logins": sys.stdin.read(MAX_LOGINS_BYTES), "tries": str(grant_tries)}
        print_json(admin_post(socket, "/prefetch/grant", request))
        return
    arguments = {"image": str(name), "nodes": nodes, "at_once": str(at_once)}
    if selected_nodes is not None:
        arguments["selected"] = selected_nodes
    if force:
        arguments["force"] = "true"
    source = ""
    if stdin_secret:
        source = f"the Secret {stdin_secret}"
    elif auth_file:
        source = f"--auth-file {auth_file}"
    if source:
        logins = _read_logins(auth_file, name) if auth_file else sys.stdin.read(MAX_LOGINS_BYTES + 1)
        if len(logins) > MAX_LOGINS_BYTES:
            raise ConfigError(f"{source} has over {MAX_LOGINS_BYTES} bytes of logins for {name}: remove some")
        arguments["logins"] = logins
    response: PrefetchShape = admin_post(socket, "/prefetch", arguments)
    response = _follow(socket, response, is_silent=as_json)
    failed = [node for node in response["nodes"] if node["state"] == "failed"]
    if as_json:
        print_json(response)
    else:
        _summarize(response, failed)
    if source and failed and len(response["nodes"]) == 1:
        print_line(_explain_first_pull(name, failed[0], source), err=True)
    elif not as_json and any(node["problem"] == "unauthorised" for node in failed):
        print_line(_CREDENTIALS, err=True)
    if failed or not response["nodes"]:
        raise click.exceptions.Exit(1)


def _read_logins(path: Path, image: Reference) -> str:
    """Return the file's logins for an image as JSON, in the order in which to try them."""
    logins = [
        {"username": one.username, "password": one.password, "identity_token": one.identity_token}
        for one in trio.run(matching_logins, path, image.registry, image.repository)
        if one.username or one.identity_token  # containerd ignores a ready-made bearer token
    ]
    if not logins:
        raise ConfigError(
            f"--auth-file: {path} has no login for {image.registry}/{image.repository}: log in to that "
            "registry, or give another file"
        )
    return json.dumps(logins)


def _explain_first_pull(image: Reference, node: PrefetchNodeShape, source: str) -> str:
    advice = {
        "unauthorised": ": check its login, and the image's name",
        "no_space": ": start the prefetch on a node with more disk space",
    }.get(node["problem"], "")
    return f"no other node was asked, because {node['name']} could not pull {image} with {source}{advice}"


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
            return f"failed ({node['problem']}): {with_chart_values(node['detail'])}"
        case "done" if not node["total"]:
            return "already present"
        case "done":
            upstream, peers = format_bytes(node["upstream"]), format_bytes(node["peers"])
            sources = f"{upstream} from the registry, {peers} from nodes"
            remark = f"; {node['detail']}" if node["detail"] else ""
            return f"{format_bytes(node['total'])} in {node['seconds']:.1f} s, {sources}{remark}"
        case state:
            return state
