"""The commands `pause`, `resume` and `outage`, which hold on every node of the cluster."""

import difflib
from pathlib import Path

import click

from spegel_gossip.cli.admin_options import admin_options
from spegel_gossip.cli.explain import SUGGESTION_TIMEOUT
from spegel_gossip.cli.output import human_seconds, print_json, print_line, print_table, warn_if_ambiguous
from spegel_gossip.config.values import named, parse_outage_duration
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import DeclaredShape, OutagesShape
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape
from spegel_gossip.oci.outage_scope import format_scope, parse_scope, scopes_covering
from spegel_gossip.oci.reference import DOCKER_HUB
from spegel_gossip.util.findings import format_names


@click.command("pause")
@admin_options
def pause(as_json: bool, socket: Path) -> None:
    """Make every node pull without the mirror, until `resume`.

    New pulls go to the registry, so images that exist only on nodes cannot be pulled. Pulls in flight finish,
    and background copying stops. The pause also holds for nodes that join or restart.
    """
    response: DeclaredShape = admin_post(socket, "/pause", {})
    _report(response, "the mirror is paused until `spegel-gossip resume`", as_json=as_json)


@click.command("resume")
@admin_options
def resume(as_json: bool, socket: Path) -> None:
    """Make every node pull through the mirror again after `pause`."""
    response: DeclaredShape = admin_post(socket, "/resume", {})
    outcome = "the mirror is resumed" if response["was_in_effect"] else "the mirror was not paused"
    _report(response, outcome, as_json=as_json)


@click.group("outage")
def outage() -> None:
    """Declare that a registry or a repository is down, if the mirror cannot see that itself.

    During an outage the cluster resolves the names of the images that have outage cover: by default, the
    public images that it holds.
    """


@outage.command("start")
@click.argument("registry", metavar="REGISTRY[/PATH]")
@click.option(
    "--for",
    "duration",
    metavar="DURATION",
    default="1h",
    show_default=True,
    help="How long the nodes treat the registry as down. To change the duration, run the command again.",
)
@admin_options
def start(registry: str, duration: str, as_json: bool, socket: Path) -> None:
    """Declare a registry down, so that every mirror serves images without first contacting that registry.

    With PATH, the outage covers only that repository and those beneath it.
    """
    seconds = named("--for", parse_outage_duration, duration)
    warn_if_ambiguous("--for", duration=duration)
    arguments = {"registry": format_scope(parse_scope(registry)), "for": duration}
    response: DeclaredShape = admin_post(socket, "/outages/start", arguments)
    outcome = f"an outage of {response['registry']} is declared for {human_seconds(seconds)}"
    _report(response, outcome, as_json=as_json)
    if response["paused"]:
        print_line(
            "warning: this has no effect while the mirror is paused: run `spegel-gossip resume`", err=True
        )
    _warn_if_unused(socket, response["registry"])


def _warn_if_unused(socket: Path, scope: str) -> None:
    """Warn if no node holds an image from `scope`, which is then probably misspelt."""
    try:
        catalog: CatalogShape = admin_get(socket, "/cluster/images", timeout=SUGGESTION_TIMEOUT)
    except AdminError:  # The declaration holds without this check.
        return
    names = (image["name"].partition("@")[0].partition("/") for image in catalog["images"])
    held = {one for host, _, path in names for one in scopes_covering(f"{host}/{path.partition(':')[0]}")}
    if scope in held or catalog["truncated"] or catalog["missing"]:
        return
    # A suggestion is never wider than what was asked for. `nginx` and `redis:7` parse as registries.
    alike = sorted(one for one in held if one.count("/") == scope.count("/"))
    bare = scope.partition(":")[0]
    on_hub = [one for one in (f"{DOCKER_HUB}/library/{bare}", f"{DOCKER_HUB}/{bare}") if one in held]
    remedy = "check the name with `spegel-gossip images`"
    if near := [*on_hub, *difflib.get_close_matches(scope, alike, n=1)]:
        remedy = (
            f"did you mean {format_scope(near[0])}? Run `spegel-gossip outage stop {format_scope(scope)}`, "
            "and start that outage"
        )
    print_line(f"warning: no node reports an image from {scope}, so this has no effect: {remedy}", err=True)


@outage.command("stop")
@click.argument("registry", metavar="REGISTRY[/PATH]")
@admin_options
def stop(registry: str, as_json: bool, socket: Path) -> None:
    """End a registry outage that was declared with `outage start`.

    Wider and narrower outages that were declared separately stay in effect.
    """
    arguments = {"registry": format_scope(parse_scope(registry))}
    response: DeclaredShape = admin_post(socket, "/outages/stop", arguments)
    scope = response["registry"]
    outcome = (
        f"the outage of {scope} is over" if response["was_in_effect"] else f"{scope} had no declared outage"
    )
    _report(response, outcome, as_json=as_json)
    remaining: OutagesShape = admin_get(socket, "/outages")
    for other in (one["registry"] for one in remaining["outages"]):
        if other in scopes_covering(scope) or scope in scopes_covering(other):
            print_line(
                f"warning: an outage of {other} is still declared: to end it, run `spegel-gossip outage stop "
                f"{format_scope(other)}`",
                err=True,
            )


@outage.command("list")
@admin_options
def list_outages(as_json: bool, socket: Path) -> None:
    """List the registry outages that were declared with `outage start`."""
    response: OutagesShape = admin_get(socket, "/outages")
    if as_json:
        print_json(response)
    elif response["outages"]:
        print_table(
            ("REGISTRY", "EXPIRES IN", "AGE", "DECLARED ON"),
            [
                (
                    one["registry"],
                    human_seconds(one["remaining_s"]),
                    human_seconds(one["age_s"]),
                    one["declared_on"],
                )
                for one in response["outages"]
            ],
        )
    else:
        print_line("no outage is declared")


def _report(response: DeclaredShape, outcome: str, *, as_json: bool) -> None:
    if as_json:
        print_json(response)
        return
    print_line(f"{outcome}: {response['told']} of {response['members']} members acknowledged")
    if names := response["unreachable"]:
        print_line(
            f"warning: no response from {format_names(names)}; a node follows once it reaches another over "
            "TCP, or if you run this command on it",
            err=True,
        )
