"""`spegel-gossip explain`: where a pull would get each blob of an image, and why."""

import sys
import time
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path

import click

from spegel_gossip.cli.admin_options import admin_options, key_argument
from spegel_gossip.cli.output import human_seconds, print_json, print_line
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import (
    DecisionShape,
    ExplainedHolderShape,
    ExplainedOwnerShape,
    ExplainedPartShape,
    ExplainedTagShape,
    ExplainShape,
)
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape
from spegel_gossip.diagnostics.doctor.image import summarize
from spegel_gossip.oci.reference import Reference, TagName, without_transport
from spegel_gossip.util.findings import format_bytes

SUGGESTION_TIMEOUT = 5.0
"""Seconds to wait for the cluster's image list, which an unreachable member delays."""

_SHOWN_HOLDERS = 4
_SHOWN_NAMES = 3


@click.command("explain")
@click.argument("image", metavar="IMAGE|DIGEST")
# With this flag, the kubectl plugin's `why` sends a pod's login on standard input, as JSON.
@click.option("--ask-registry", is_flag=True, hidden=True)
@admin_options
def explain(*, image: str, ask_registry: bool, as_json: bool, socket: Path) -> None:
    """Show whether a pull of IMAGE would use the registry, other nodes or this node's disk, and why."""
    key_argument(image)
    if ask_registry:
        print_json(admin_post(socket, "/ask-registry", {"image": image, "logins": sys.stdin.read()}))
        return
    response = explained_image(socket, image)
    if as_json:
        print_json(response)
        return
    print_line(f"{response['image']} on {response['node']}: {summarize(response)}")
    if "similar" in response:
        print_line(suggestion(response["similar"]))
    if "pods" in response:
        print_line(f"builds in pods: {response['pods']}")
    if "tag" in response:
        print_line()
        _print_tag(response["tag"])
    elif "inputs" in response.get("resolution", ()):
        print_line()
        print_line(f"name {response['image']}")
        _print_resolution(response["resolution"])
    for part in response["parts"]:
        print_line()
        _print_part(
            part, has_tag_decision="tag" in response and part["decision"] == response["tag"]["decision"]
        )


def explained_image(socket: Path, image: str) -> ExplainShape:
    """Return the node's explanation of an image, with similar names if no node has the tag."""
    response: ExplainShape = admin_get(socket, "/explain", {"image": without_transport(image)})
    if "tag" not in response or response["parts"]:
        return response
    asked_at = time.monotonic()
    if similar := _suggest(socket, TagName.parse(response["tag"]["name"])):
        response["similar"] = similar
    if "unfinished" in response:
        # Callers count ages from the command's output.
        response["unfinished"] = round(response["unfinished"] + time.monotonic() - asked_at, 3)
        if "unanswered" in (decision := response["tag"]["decision"]):
            decision["unanswered"] = response["unfinished"]
    return response


def _suggest(socket: Path, wanted: TagName) -> list[str]:
    query = {"pattern": wanted.repository.rpartition("/")[2]}
    try:
        catalog: CatalogShape = admin_get(socket, "/cluster/images", query, timeout=SUGGESTION_TIMEOUT)
    except AdminError:  # The explanation is useful without a suggestion.
        return []
    return similar_names(wanted, (row["name"] for row in catalog["images"] if row["copies"]))


def similar_names(wanted: TagName, held: Iterable[str]) -> list[str]:
    """Return the held names that differ least from `wanted`, in registry, leading path or tag."""

    def likeness(name: Reference) -> tuple[int, bool]:
        ours, theirs = (reversed([one.registry, *one.repository.split("/")]) for one in (name, wanted))
        return sum(takewhile(bool, map(str.__eq__, ours, theirs, strict=False))), name.tag == wanted.tag

    ranked = {name: likeness(Reference.parse(name)) for name in held}
    best = max(ranked.values(), default=(0, False))
    if not best[0] or str(wanted) in ranked:
        return []
    return sorted(name for name, rank in ranked.items() if rank == best)[:_SHOWN_NAMES]


def suggestion(similar: list[str]) -> str:
    return (
        f"did you mean {' or '.join(similar)}? The cluster holds {'these' if similar[1:] else 'that image'}"
    )


def _print_part(part: ExplainedPartShape, *, has_tag_decision: bool) -> None:
    """Print where a pull would get one blob, and why.

    The digest is shown in full, so that it can be passed to other commands.
    """
    decision = part["decision"]
    name = f"{part['role']} {part['platform']}".strip()
    size = f"  {format_bytes(part['size'])}" if part["size"] else ""
    print_line(f"{name} {part['digest']}{size}")
    source = _abbreviate(decision["members"]) if decision["members"] else decision["source"]
    print_line(f"  from {source}: {'see the tag above for why' if has_tag_decision else decision['why']}")
    if decision.get("remedy") and not has_tag_decision:
        print_line(f"  {decision['remedy']}")
    holders = _abbreviate([_holder(holder) for holder in part["holders"] if holder["kind"] == "complete"])
    owners = ", ".join(_owner(owner) for owner in part["owners"]) or "none"
    print_line(f"  nodes that have the blob: {holders}; ring owners that track it: {owners}")
    ages = {lease["holder"]: lease["age"] for lease in part["leases"]}
    for download in part["partials"]:
        node = _node(download["name"], download["zone"], download["state"])
        progress = format_bytes(download["offset"])
        if download["total"]:
            progress += f" of {format_bytes(download['total'])}"
        reads_from = download["reads_from"] or "no source yet"
        if download["name"] in ages:
            reads_from = f"the registry (fetch lease held for {ages[download['name']]:.1f} s)"
        print_line(f"  {node} is downloading the blob: {progress} from {reads_from}")
    if part["waiting"]:
        print_line(f"  nodes waiting for a download source: {part['waiting']}")


def _print_resolution(decision: DecisionShape) -> None:
    print_line(f"  from {decision['source']}: {decision['why']}")
    if decision.get("remedy"):
        print_line(f"  {decision['remedy']}")
    elif "cover_remedy" in decision:
        print_line(f"  no outage cover: {decision['cover_remedy']}")
    if inputs := decision.get("inputs"):
        print_line(f"  decided by {'; '.join(f'{name}: {value}' for name, value in inputs.items())}")


def _print_tag(tag: ExplainedTagShape) -> None:
    print_line(f"tag {tag['name']} -> {tag['digest'] or 'unknown'}")
    _print_resolution(tag["decision"])
    print_line(
        f"  ring owners that track the tag: {', '.join(_owner(owner) for owner in tag['owners']) or 'none'}"
    )
    if tag["purged_at"]:
        print_line("  the tag was purged: digests recorded before the purge are ignored")
    if len(tag["namings"]) <= 1:
        return
    newest = max(naming["observed_at"] for naming in tag["namings"])
    for naming in tag["namings"]:
        behind = human_seconds(newest - naming["observed_at"]) if naming["observed_at"] else "an unknown time"
        when = "the newest digest" if naming["observed_at"] == newest else f"older by {behind}"
        print_line(
            f"  nodes disagree: on {_abbreviate(naming['holders'])} the tag points to "
            f"{naming['digest']} ({when})"
        )


def _owner(owner: ExplainedOwnerShape) -> str:
    notes = [] if owner["state"] == "alive" else [owner["state"]]
    if not owner["answered"]:
        notes.append("no response")
    else:
        notes += (["new"] if owner["young"] else []) + ([] if owner["agrees"] else ["different ring"])
    return owner["name"] + (f" ({'; '.join(notes)})" if notes else "")


def _holder(holder: ExplainedHolderShape) -> str:
    blocked = ["unreachable over TCP"] if holder.get("trouble") else []
    return _node(holder["name"], holder["zone"], holder["state"], *blocked)


def _node(name: str, zone: str, state: str, *more: str) -> str:
    notes = [*([zone] if zone else []), *([] if state == "alive" else [state]), *more]
    return name + (f" ({', '.join(notes)})" if notes else "")


def _abbreviate(names: list[str]) -> str:
    shown = ", ".join(names[:_SHOWN_HOLDERS])
    return f"{shown} and {len(names) - _SHOWN_HOLDERS} more" if len(names) > _SHOWN_HOLDERS else shown or "-"
