"""`spegel-gossip explain`: where a pull would get each blob of an image, and why."""

from __future__ import annotations

import click

from spegel_gossip.cli.inspect import ask, inspecting, key_argument
from spegel_gossip.cli.output import (
    human_bytes,
    human_seconds,
    print_json,
    say,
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
@inspecting
def explain(image: str, as_json: bool, **flags: object) -> None:
    """Show what a pull of IMAGE on this node would do now, for its tag and each of its blobs, and why."""
    key_argument(image)
    answer: ExplainShape = ask(flags, "/explain", {"image": without_transport(image)})
    if as_json:
        print_json(answer)
        return
    say(f"{answer['image']} on {answer['node']}: {summarize(answer)}")
    if "tag" in answer:
        say()
        _print_tag(answer["tag"])
    for part in answer["parts"]:
        say()
        _print_part(part, is_as_tag="tag" in answer and part["decision"] == answer["tag"]["decision"])


def _print_part(part: ExplainedPartShape, *, is_as_tag: bool) -> None:
    """Print where a pull would get one blob, and why.

    The digest is shown in full, so that it can be passed to other commands.
    """
    decision = part["decision"]
    name = f"{part['role']} {part['platform']}".strip()
    size = f"  {human_bytes(part['size'])}" if part["size"] else ""
    say(f"{name} {part['digest']}{size}")
    source = _some(decision["members"]) if decision["members"] else decision["source"]
    say(f"  from {source}: {'same reason as the tag' if is_as_tag else decision['why']}")
    if decision.get("remedy") and not is_as_tag:
        say(f"  {decision['remedy']}")
    holders = _some([_holder(one) for one in part["holders"] if one["kind"] == "complete"])
    owners = ", ".join(_owner(owner) for owner in part["owners"]) or "none"
    say(f"  holders {holders}; owners {owners}")
    ages = {lease["holder"]: lease["age"] for lease in part["leases"]}
    for one in part["partials"]:
        has = human_bytes(one["offset"]) + (f" of {human_bytes(one['total'])}" if one["total"] else "")
        reads_from = one["reads_from"] or "no source yet"
        if one["name"] in ages:
            reads_from = f"the registry (fetch lease held for {ages[one['name']]:.1f} s)"
        say(f"  arriving at {_node(one['name'], one['zone'], one['state'])}: {has} from {reads_from}")
    if part["waiting"]:
        say(f"  {part['waiting']} more waiting for this blob")


def _print_tag(tag: ExplainedTagShape) -> None:
    decision = tag["decision"]
    say(f"tag {tag['name']} -> {tag['digest'] or 'unknown'}")
    say(f"  from {decision['source']}: {decision['why']}")
    if decision.get("remedy"):
        say(f"  {decision['remedy']}")
    say(f"  owners {', '.join(_owner(owner) for owner in tag['owners']) or 'none'}")
    if tag["purged_at"]:
        say("  the tag was purged: digests recorded before the purge are ignored")
    for naming in tag["namings"] if len(tag["namings"]) > 1 else ():
        newest = max(one["observed_at"] for one in tag["namings"])
        behind = human_seconds(newest - naming["observed_at"]) if naming["observed_at"] else "an unknown time"
        when = "the newest" if naming["observed_at"] == newest else f"older by {behind}"
        say(f"  conflict: {naming['digest']} at {_some(naming['holders'])}, {when}")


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


def _some(names: list[str]) -> str:
    shown = ", ".join(names[:_SHOWN_HOLDERS])
    return f"{shown} and {len(names) - _SHOWN_HOLDERS} more" if len(names) > _SHOWN_HOLDERS else shown or "-"
