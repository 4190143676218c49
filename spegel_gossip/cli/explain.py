"""`spegel-gossip explain`: where a pull would get each blob of an image, and why."""

from __future__ import annotations

import click

from spegel_gossip.cli.inspect import admin_options, key_argument, node_get
from spegel_gossip.cli.output import (
    human_bytes,
    human_seconds,
    print_json,
    print_line,
)
from spegel_gossip.diagnostics.admin.shapes import (
    ExplainedHolderShape,
    ExplainedOwnerShape,
    ExplainedPartShape,
    ExplainedTagShape,
    ExplainShape,
)
from spegel_gossip.diagnostics.doctor.image import summarize
from spegel_gossip.oci.reference import without_transport

_SHOWN_HOLDERS = 4


@click.command("explain")
@click.argument("image", metavar="IMAGE|DIGEST")
@admin_options
def explain(image: str, as_json: bool, **flags: object) -> None:
    """Show where a pull of IMAGE on this node would resolve the tag and get each blob, and why."""
    key_argument(image)
    response: ExplainShape = node_get(flags, "/explain", {"image": without_transport(image)})
    if as_json:
        print_json(response)
        return
    print_line(f"{response['image']} on {response['node']}: {summarize(response)}")
    if "tag" in response:
        print_line()
        _print_tag(response["tag"])
    for part in response["parts"]:
        print_line()
        _print_part(
            part, has_tag_decision="tag" in response and part["decision"] == response["tag"]["decision"]
        )


def _print_part(part: ExplainedPartShape, *, has_tag_decision: bool) -> None:
    """Print where a pull would get one blob, and why.

    The digest is shown in full, so that it can be passed to other commands.
    """
    decision = part["decision"]
    name = f"{part['role']} {part['platform']}".strip()
    size = f"  {human_bytes(part['size'])}" if part["size"] else ""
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
        progress = human_bytes(download["offset"])
        if download["total"]:
            progress += f" of {human_bytes(download['total'])}"
        reads_from = download["reads_from"] or "no source yet"
        if download["name"] in ages:
            reads_from = f"the registry (fetch lease held for {ages[download['name']]:.1f} s)"
        print_line(f"  {node} is downloading the blob: {progress} from {reads_from}")
    if part["waiting"]:
        print_line(f"  nodes waiting for a download source: {part['waiting']}")


def _print_tag(tag: ExplainedTagShape) -> None:
    decision = tag["decision"]
    print_line(f"tag {tag['name']} -> {tag['digest'] or 'unknown'}")
    print_line(f"  from {decision['source']}: {decision['why']}")
    if decision.get("remedy"):
        print_line(f"  {decision['remedy']}")
    print_line(
        f"  ring owners that track the tag: {', '.join(_owner(owner) for owner in tag['owners']) or 'none'}"
    )
    if tag["purged_at"]:
        print_line("  the tag was purged: digests recorded before the purge are ignored")
    for naming in tag["namings"] if len(tag["namings"]) > 1 else ():
        newest = max(other["observed_at"] for other in tag["namings"])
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
        notes += [f"withholds {name}" for name in owner["hidden"]]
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
