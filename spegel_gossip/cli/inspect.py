"""The commands that show a running node's state: `status`, `members`, `ring`, `holders` and `leases`."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import click

from spegel_gossip.cli.admin_options import admin_options, key_argument
from spegel_gossip.cli.output import (
    Cell,
    human_seconds,
    print_fields,
    print_finding,
    print_json,
    print_line,
    print_table,
)
from spegel_gossip.diagnostics.admin.client import AdminError, admin_get
from spegel_gossip.diagnostics.admin.shapes import (
    HoldersShape,
    LeasesShape,
    MemberShape,
    MembersShape,
    RingShape,
    StatusShape,
    StoreShape,
)
from spegel_gossip.diagnostics.cluster.shapes import CatalogShape
from spegel_gossip.oci.digest import is_short_digest
from spegel_gossip.util.findings import format_bytes

SHOWN_CLOCK_OFFSET = 5.0
"""`members` reports a peer's clock skew only if it is at least this many seconds."""

_SIZE_ATTEMPTS = 3
_COLOURS = {"alive": "green", "suspect": "yellow", "dead": "red"}


@click.command("status")
@admin_options
def status(as_json: bool, socket: Path) -> None:
    """Show this node's state and problems, and exit with code 1 if the mirror is not ready."""
    response: StatusShape = admin_get(socket, "/status")
    if as_json:
        print_json(response)
    else:
        _print_status(response)
    if not response["ready"]:
        raise click.exceptions.Exit(1)


def _print_status(response: StatusShape) -> None:
    print_fields(
        {
            "node": f"{response['node']} in cluster {response['cluster']}, version {response['version']}",
            "ready": "; ".join(["yes" if response["ready"] else "no", *response["reasons"]]),
            "up": human_seconds(response["uptime_s"]),
            "store": _store_line(response["store"]),
            "members": _counts(response["members"]),
            "records": _counts(response["records"]),
            "listens": ", ".join(f"{name} {address}" for name, address in response["listen"].items()),
            "memory": format_bytes(response["resident_bytes"]),
        }
    )
    for finding in response["findings"]:
        if finding["level"] != "ok":
            print_finding(finding)


def _store_line(store: StoreShape) -> str:
    state = "connected" if store["connected"] else "not connected"
    reads = "" if store["readable"] else ", its content cannot be read"
    reason = f" ({store['reason']})" if store["reason"] else ""
    held = f"{store['blobs']} blobs, {store['tags']} tags, {store['partials']} downloading"
    return f"{store['kind']} {state}{reads}{reason}: {held}"


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"


@click.command("members")
@admin_options
def members(as_json: bool, socket: Path) -> None:
    """List the cluster's members and their states, as this node sees them."""
    response: MembersShape = admin_get(socket, "/members")
    if as_json:
        print_json(response)
        return
    alive = {peer["address"]: peer["name"] for peer in response["members"] if peer["state"] == "alive"}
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
                _member_note(member, alive, local_health=response["local_health"]),
            )
            for member in response["members"]
        ],
    )
    for conflict in response["conflicts"]:
        print_line(
            f"warning: another process at {conflict['address']} also uses the name {response['self']}: give "
            "each node its own --node-name",
            err=True,
        )


def _member_note(member: MemberShape, alive: Mapping[str, str], *, local_health: int) -> str:
    if member["is_self"]:
        return (
            "this node"
            if local_health == 0
            else f"this node is overloaded or its pings go unanswered (local health score {local_health}, "
            "where 0 is best)"
        )
    notes = []
    if member["state"] == "dead" and member["address"] in alive:
        notes.append(f"now called {alive[member['address']]}")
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
    "key",
    metavar="DIGEST|IMAGE",
    help="Show the nodes that track where the given blob or image is stored.",
)
@admin_options
def ring(key: str | None, as_json: bool, socket: Path) -> None:
    """Show the hash ring, which assigns nodes to track where each image and layer is stored.

    The ring owners of a digest or tag track which nodes hold the content. They need not hold the content
    themselves.
    """
    response: RingShape = admin_get(socket, "/ring", {"key": key_argument(key)} if key else None)
    if as_json:
        print_json(response)
    elif "key" in response:
        print_table(
            ("OWNER", "ORDER", "NOTE"),
            [
                (
                    owner["name"],
                    order,
                    "new owner: still learning which nodes hold the content" if owner["young"] else "",
                )
                for order, owner in enumerate(response["key"]["owners"], start=1)
            ],
        )
    else:
        print_table(
            ("NAME", "SHARE", "TOKENS"),
            [(member["name"], f"{member['share']:.1%}", member["tokens"]) for member in response["members"]],
        )


@click.command("holders")
@click.argument("key", metavar="IMAGE|DIGEST")
@admin_options
def holders(key: str, as_json: bool, socket: Path) -> None:
    """List the nodes that hold the given image or blob.

    A tag means its newest image in the cluster. A digest may be short, as `images` prints it.
    """
    query = {"key": key if is_short_digest(key) else key_argument(key)}
    response: HoldersShape = admin_get(socket, "/holders", query)
    if image_size := _image_size(response, socket):
        response["image_size"] = image_size
    if as_json:
        print_json(response)
        return
    named = f" ({response['digest']})" if "digest" in response else ""
    owners = ", ".join(response["owners"]) or "nobody"
    print_line(f"{response['key']}{named} is tracked by {owners}")
    if response["holders"]:
        _print_holders(response, image_size)
    elif not response["partial"]:
        print_line("no node holds this content: a pull goes to the registry")
    if response["partial"]:
        print_line(f"warning: this list is partial: {_omitted_holders(response)}", err=True)


def _omitted_holders(response: HoldersShape) -> str:
    listed, total = sum(holder["kind"] == "complete" for holder in response["holders"]), response["total"]
    if not response["named_by"]:
        return "no owner responded; try again, or run `spegel-gossip doctor`"
    if total == listed:
        return "it shows only some of the nodes that are still downloading"
    among = "the" if total is None else f"the {total:,}"
    return f"it shows {listed:,} of {among} nodes with a complete copy"


def _print_holders(response: HoldersShape, image_size: int | None) -> None:
    print_table(
        ("HOLDER", "ZONE", "KIND", "MANIFEST SIZE" if "digest" in response and not image_size else "SIZE"),
        [
            (
                holder["name"],
                holder["zone"] or "-",
                holder["kind"],
                format_bytes(image_size or holder["size"]),
            )
            for holder in response["holders"]
        ],
    )


def _image_size(response: HoldersShape, socket: Path) -> int | None:
    """Ask the nodes that hold an image for its total size in bytes. Return None if none reports it.

    The extra request is needed because `response` contains only the size of the manifest.
    """
    digest = response.get("digest", response["key"])
    with suppress(AdminError):  # The holders are worth showing without the size.
        for holder in response["holders"][:_SIZE_ATTEMPTS]:
            catalog: CatalogShape = admin_get(
                socket, "/cluster/images", {"pattern": digest, "node": holder["name"]}
            )
            if catalog["images"]:
                return catalog["images"][0]["size"]
    return None


@click.command("leases")
@admin_options
def leases(as_json: bool, socket: Path) -> None:
    """Show the leases (permissions to download from a registry) that this node has granted or holds.

    A lease lets one node fetch a blob from the registry for the whole cluster. Each blob's lease is granted
    by its primary owner on the hash ring, so one node shows only some of the cluster's leases. Totals are
    counted since this node started.
    """
    response: LeasesShape = admin_get(socket, "/leases")
    if as_json:
        print_json(response)
        return
    fetched = ", ".join(response["fetching"]) or "nothing"
    print_line(f"fetching from the registry: {fetched}; pending requests: {response['waiting']}")
    if response["granted"]:
        print_table(
            ("BLOB", "FETCHED BY", "RECEIVED", "SIZE", "AGE", "RECEIVERS"),
            [
                (
                    lease["digest"],
                    lease["holder"],
                    format_bytes(lease["offset"]),
                    format_bytes(lease["total"]),
                    f"{lease['age']:.1f} s",
                    lease["receivers"],
                )
                for lease in response["granted"]
            ],
        )
    print_fields(_lease_totals(response))


def _lease_totals(response: LeasesShape) -> dict[str, str]:
    counts, held, received = response["counts"], response["held"], response["bytes"]
    lost = ", ".join(f"{count} {why}" for why, count in counts["lost"].items())
    total = received["upstream"] + received["saved"]
    share = f" ({100 * received['saved'] / total:.0f} %)" if total else ""
    return {
        "leases granted": f"{counts['granted']}; leases lost: {lost}",
        "referred to peers": f"{counts['attached']}",
        "requests waiting": f"{held['now']} now, {held['total']} in total; "
        f"{response['yields']} ended early to let containerd start another download",
        "from the registry": format_bytes(received["upstream"]),
        "from peers": f"{format_bytes(received['complete'])} from peers that had the whole blob, "
        f"{format_bytes(received['partial'])} from peers that were still downloading it",
        "traffic saved": f"{format_bytes(received['saved'])}{share}",
    }
