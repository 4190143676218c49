"""The commands `status`, `members`, `ring`, `holders`, `leases` and `purge`.

This module also has the helpers that other commands use to call the running node's admin API.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import click

from spegel_gossip.cli.output import (
    Cell,
    human_bytes,
    human_seconds,
    print_facts,
    print_finding,
    print_json,
    print_table,
    say,
)
from spegel_gossip.cli.settings import load_settings, setting_options
from spegel_gossip.config import admin_socket_path
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get, admin_post
from spegel_gossip.diagnostics.admin.shapes import (
    HoldersShape,
    LeasesShape,
    MemberShape,
    MembersShape,
    PurgeShape,
    RingShape,
    StatusShape,
    StoreShape,
)
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape
from spegel_gossip.oci.errors import InvalidDigestError, InvalidReferenceError
from spegel_gossip.oci.reference import without_transport
from spegel_gossip.routing.interface import parse_key

_Command = TypeVar("_Command", bound=Callable[..., Any])

SHOWN_CLOCK_OFFSET = 5.0
"""The smallest clock offset that `members` reports, in seconds."""

_SIZE_ATTEMPTS = 3
_COLOURS = {"alive": "green", "suspect": "yellow", "dead": "red"}


def inspecting(command: _Command) -> _Command:
    """Decorate a command with `--json` and the flags that select the running node's admin socket."""
    as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
    return setting_options("admin_socket", "state_dir")(as_json(command))


def ask(flags: Mapping[str, object], route: str, query: Mapping[str, str] | None = None) -> Any:  # noqa: ANN401 - JSON
    """Send a GET request to the running node's admin socket, and return the JSON response."""
    values = load_settings(flags)
    return admin_get(admin_socket_path(values["admin_socket"], values["state_dir"]), route, query)


def tell(flags: Mapping[str, object], route: str, arguments: Mapping[str, str]) -> Any:  # noqa: ANN401 - JSON
    """Send a POST request to the running node's admin socket, and return the JSON response."""
    values = load_settings(flags)
    return admin_post(admin_socket_path(values["admin_socket"], values["state_dir"]), route, arguments)


def key_argument(text: str) -> str:
    """Normalize an image name or digest from the command line.

    Raises:
        click.BadParameter: the text is neither a digest nor an image name.
    """
    try:
        return str(parse_key(without_transport(text)))
    except (InvalidDigestError, InvalidReferenceError) as exc:
        raise click.BadParameter(f"{exc}: give an image such as nginx:1.27, or a digest sha256:...") from exc


@click.command("status")
@inspecting
def status(as_json: bool, **flags: object) -> None:
    """Show this node's state and problems; the exit code is 1 while it is not ready."""
    answer: StatusShape = ask(flags, "/status")
    if as_json:
        print_json(answer)
    else:
        _print_status(answer)
    if not answer["ready"]:
        raise click.exceptions.Exit(1)


def _print_status(answer: StatusShape) -> None:
    print_facts(
        {
            "node": f"{answer['node']} in cluster {answer['cluster']}, version {answer['version']}",
            "ready": "; ".join(["yes" if answer["ready"] else "no", *answer["reasons"]]),
            "up": human_seconds(answer["uptime_s"]),
            "store": _store_line(answer["store"]),
            "members": _counts(answer["members"]),
            "records": _counts(answer["records"]),
            "listens": ", ".join(f"{name} {address}" for name, address in answer["listen"].items()),
            "memory": human_bytes(answer["resident_bytes"]),
            "zero copy": "yes" if answer["zero_copy"] else "no: blobs are copied through Python",
        }
    )
    # Older releases send no findings.
    for finding in answer.get("findings", []):
        if finding["level"] != "ok":
            print_finding(finding)


def _store_line(store: StoreShape) -> str:
    state = "connected" if store["connected"] else "not connected"
    reads = "" if store["readable"] else ", cannot be read"
    reason = f" ({store['reason']})" if store["reason"] else ""
    held = f"{store['blobs']} blobs, {store['tags']} tags, {store['partials']} downloading"
    return f"{store['kind']} {state}{reads}{reason}: {held}"


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"


@click.command("members")
@inspecting
def members(as_json: bool, **flags: object) -> None:
    """List the cluster's members and their states, as this node sees them."""
    answer: MembersShape = ask(flags, "/members")
    if as_json:
        print_json(answer)
        return
    living = {one["address"]: one["name"] for one in answer["members"] if one["state"] == "alive"}
    print_table(
        ("NAME", "STATE", "ZONE", "ADDRESSES", "RTT", "SINCE", "VERSION", "NOTE"),
        [
            (
                member["name"],
                Cell(member["state"], _COLOURS.get(member["state"])),
                member["zone"] or "-",
                " ".join(member["addresses"]),
                "-" if member["rtt_ms"] is None else f"{member['rtt_ms']:.1f} ms",
                human_seconds(member["state_age_s"]),
                member["version"] or "-",
                _note_of_member(member, living, local_health=answer["local_health"]),
            )
            for member in answer["members"]
        ],
    )
    for conflict in answer["conflicts"]:
        say(
            f"warning: another process at {conflict['address']} also uses the name {answer['self']}: give "
            "each node its own --node-name",
            err=True,
        )


def _note_of_member(member: MemberShape, living: Mapping[str, str], *, local_health: int) -> str:
    if member["is_self"]:
        return "this node" if local_health == 0 else f"this node, local health {local_health}"
    notes = []
    if member["state"] == "dead" and member["address"] in living:
        notes.append(f"now called {living[member['address']]}")
    if member["suspected_by"]:
        notes.append(f"suspected by {', '.join(member['suspected_by'])}")
    if member["udp_blocked"]:
        notes.append("UDP blocked")
    if member["tcp_blocked"]:
        notes.append(f"TCP blocked: {member['tcp_blocked']}")
    if abs(offset := member["clock_offset_s"] or 0.0) >= SHOWN_CLOCK_OFFSET:
        notes.append(f"clock {abs(offset):.0f} s {'ahead' if offset > 0 else 'behind'}")
    return "; ".join(notes)


@click.command("ring")
@click.option(
    "--digest",
    "--key",
    "key",
    metavar="DIGEST|IMAGE",
    help="Show the ring owners of this digest or tag: the nodes that track where it is stored.",
)
@inspecting
def ring(key: str | None, as_json: bool, **flags: object) -> None:
    """Show each member's share of the hash ring, or the ring owners of a digest or tag.

    The ring owners of a digest or tag track which nodes hold the content. They need not hold the content
    themselves.
    """
    answer: RingShape = ask(flags, "/ring", {"key": key_argument(key)} if key else None)
    if as_json:
        print_json(answer)
    elif "key" in answer:
        print_table(
            ("OWNER", "ORDER", "NOTE"),
            [
                (
                    owner["name"],
                    order,
                    "new owner: still learning which nodes hold the content" if owner["young"] else "",
                )
                for order, owner in enumerate(answer["key"]["owners"], start=1)
            ],
        )
    else:
        print_table(
            ("NAME", "SHARE", "TOKENS"),
            [(member["name"], f"{member['share']:.1%}", member["tokens"]) for member in answer["members"]],
        )


@click.command("holders")
@click.argument("key", metavar="IMAGE|DIGEST")
@inspecting
def holders(key: str, as_json: bool, **flags: object) -> None:
    """List the nodes that hold an image or a digest."""
    answer: HoldersShape = ask(flags, "/holders", {"key": key_argument(key)})
    if image_size := _image_size(answer, flags):
        answer["image_size"] = image_size
    if as_json:
        print_json(answer)
        return
    named = f" ({answer['digest']})" if "digest" in answer else ""
    owners = ", ".join(answer["owners"]) or "nobody"
    say(f"{answer['key']}{named}, owned by {owners}")
    if not answer["holders"]:
        say("no node holds this content: a pull goes to the registry")
        return
    print_table(
        ("HOLDER", "ZONE", "KIND", "MANIFEST SIZE" if "digest" in answer and not image_size else "SIZE"),
        [
            (holder["name"], holder["zone"] or "-", holder["kind"], human_bytes(image_size or holder["size"]))
            for holder in answer["holders"]
        ],
    )


def _image_size(answer: HoldersShape, flags: Mapping[str, object]) -> int | None:
    """Return an image's total size as reported by a node that holds it, or None if no node reports it.

    The response to a holder lookup includes only the size of the manifest.
    """
    digest = answer.get("digest", answer["key"])
    with suppress(AdminError):  # The node may run an older release.
        for holder in answer["holders"][:_SIZE_ATTEMPTS]:
            catalog: CatalogShape = ask(flags, "/cluster/images", {"pattern": digest, "node": holder["name"]})
            if catalog["images"]:
                return catalog["images"][0]["size"]
    return None


@click.command("leases")
@inspecting
def leases(as_json: bool, **flags: object) -> None:
    """Show the fetch leases that this node has granted or holds.

    A lease lets one node fetch a blob from the registry for the whole cluster. Each blob's lease is granted
    by its primary owner on the hash ring, so one node shows only some of the cluster's leases. Totals are
    counted since this node started.
    """
    answer: LeasesShape = ask(flags, "/leases")
    if as_json:
        print_json(answer)
        return
    fetched = ", ".join(answer["fetching"]) or "nothing"
    say(f"fetching from the registry: {fetched}; pending requests: {answer['waiting']}")
    if answer["granted"]:
        print_table(
            ("BLOB", "FETCHED BY", "RECEIVED", "SIZE", "AGE", "RECEIVERS"),
            [
                (
                    lease["digest"],
                    lease["holder"],
                    human_bytes(lease["offset"]),
                    human_bytes(lease["total"]),
                    f"{lease['age']:.1f} s",
                    lease["receivers"],
                )
                for lease in answer["granted"]
            ],
        )
    print_facts(_facts_of_leases(answer))


def _facts_of_leases(answer: LeasesShape) -> dict[str, str]:
    counts, held, arrived = answer["counts"], answer["held"], answer["bytes"]
    lost = ", ".join(f"{count} {why}" for why, count in counts["lost"].items())
    whole = arrived["upstream"] + arrived["saved"]
    share = f" ({100 * arrived['saved'] / whole:.0f} %)" if whole else ""
    return {
        "leases granted": f"{counts['granted']}; lost: {lost}; refused {counts['refused']}",
        "referred to peers": f"{counts['attached']}",
        "requests waiting": f"{held['now']} now, {held['total']} in total; slots yielded {answer['yields']}",
        "from the registry": human_bytes(arrived["upstream"]),
        "from peers": f"{human_bytes(arrived['complete'])} from complete copies, "
        f"{human_bytes(arrived['partial'])} from partial copies",
        "traffic saved": f"{human_bytes(arrived['saved'])}{share}",
    }


@click.command("purge")
@click.argument("tag", metavar="TAG")
@inspecting
def purge(tag: str, as_json: bool, **flags: object) -> None:
    """Make the cluster forget which digest TAG points to, so that the next pull asks the registry.

    Unreachable nodes receive the purge if they return within 24 hours. Images are not deleted, and are still
    served by digest.
    """
    answer: PurgeShape = tell(flags, "/purge", {"tag": key_argument(tag)})
    if as_json:
        print_json(answer)
        return
    say(f"{answer['tag']} purged: {answer['told']} of {answer['members']} members acknowledged")
    if answer["told"] < answer["members"]:
        say(
            "the other members receive the purge once they are reachable; a node whose clock is off by a "
            "day rejects the purge (see `members`)"
        )
