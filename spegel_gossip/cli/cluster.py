"""Commands about the whole cluster: `images`, and the output of `doctor --cluster`."""

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from spegel_gossip.cli.admin_options import admin_options
from spegel_gossip.cli.output import (
    INDENT,
    Cell,
    print_json,
    print_level,
    print_line,
    print_table,
    print_wrapped,
    short_digest,
)
from spegel_gossip.diagnostics.admin.client import admin_get
from spegel_gossip.diagnostics.cluster.shapes import (
    CatalogShape,
    CheckShape,
    ClusterImageShape,
    HealthShape,
    ImageTotalsShape,
    ProblemShape,
)
from spegel_gossip.util.findings import Check, CheckGroup, format_bytes, format_count, format_names

MAX_DETAILED = 4
"""Maximum number of problems for which `doctor --cluster` prints a remedy as well as a title."""

MAX_LISTED = 10
"""Maximum number of problems that are printed, so that the output fits on a screen."""

_COVER_STYLES = {"covered": "green", "logins": "green", "none": "red"}


def print_health(health: HealthShape, *, verdict_mark: str = "") -> None:
    """Print the result of `doctor --cluster`: the checks by group, the problems, the speed and a verdict."""
    versions = format_names(
        [f"{version or 'unknown'} on {count:,}" for version, count in health["versions"].items()]
    )
    checked = f"{health['responded']:,} of {format_count(health['members'], 'member')} checked"
    print_line(f"cluster {health['cluster']}, seen from {health['node']}: {checked}; release {versions}")
    print_line()
    group_of = {check.value: check.group for check in Check}
    for group in CheckGroup:
        if checks := [
            check for check in health["checks"] if group_of.get(check["check"], CheckGroup.NODES) == group
        ]:
            _print_group(group, checks)
    if health["findings"]:
        print_line()
        _print_problems(health["findings"])
    print_line()
    if images := health.get("images"):
        print_line(_count_uncovered(images))
    for sentence in re.split(r"(?<=\.) ", health["speed"]["verdict"]):
        print_line(sentence)
    if verdict_mark:
        print_line(mark=verdict_mark)
    levels = Counter(finding["level"] for finding in health["findings"])
    warnings = format_count(levels["warn"], "warning")
    if levels["fail"]:
        print_line(f"unhealthy: {format_count(levels['fail'], 'failure')}, {warnings}", colour="red")
    elif levels["warn"]:
        print_line(f"working, with {warnings}", colour="yellow")
    else:
        print_line(f"healthy: all {len(health['checks'])} checks passed", colour="green")


def _count_uncovered(images: ImageTotalsShape) -> str:
    uncovered = images["uncovered_in_use"]
    count = f"Images in use without outage cover: {uncovered:,} of {images['in_use']:,}"
    if unknown := images["unknown_in_use"]:
        count += f", and {unknown:,} unknown"
    return f"{count} (see `images --in-use --uncovered`)." if uncovered or unknown else f"{count}."


def _print_group(group: str, checks: Sequence[CheckShape]) -> None:
    def label(check: CheckShape) -> str:
        bad = check["warn"] + check["fail"]
        return f"{check['check']} ({check['ok']}/{check['ok'] + bad} ok)" if bad else check["check"]

    ordered = sorted(checks, key=lambda check: (-check["fail"], -check["warn"]))
    if ordered[0]["fail"]:
        level = "fail"
    elif ordered[0]["warn"]:
        level = "warn"
    else:
        level = "ok"
    print_level(level, f"{group:<12}{', '.join(map(label, ordered))}")


def _print_problems(problems: Sequence[ProblemShape]) -> None:
    # One check with many different findings must not push the other checks off the screen.
    seen: Counter[str] = Counter()
    ranked = []
    for position, problem in enumerate(problems):
        ranked.append((seen[problem["check"]], position, problem))
        seen[problem["check"]] += 1
    for printed, (_, _, problem) in enumerate(sorted(ranked)[:MAX_LISTED]):
        print_level(problem["level"], f"{problem['check']}: {problem['title']}")
        if printed < MAX_DETAILED:
            if not problem["title"].startswith(problem["summary"]):
                print_wrapped(f"{problem['nodes'][0]}: {problem['summary']}")
            print_wrapped(problem["remedy"])
            print_line(INDENT + problem["link"])
    if len(problems) > MAX_DETAILED:
        print_line(f"{INDENT}use --json to see all {len(problems):,} problems with their remedies")


@click.command("images")
@click.argument("pattern", required=False)
@click.option("--in-use", is_flag=True, help="List only images that containers use now.")
@click.option("--uncovered", is_flag=True, help="List only images that are not known to have outage cover.")
@click.option(
    "--at-risk",
    is_flag=True,
    help="Like `--uncovered`, but also list images that are stored on a single node or on fewer nodes than "
    "the mirror's setting `--min-copies` requires.",
)
@admin_options
def images(pattern: str | None, as_json: bool, socket: Path, **flags: bool) -> None:
    """List the images in the cluster, and whether another node would get them if their registry were down.

    PATTERN matches any part of the name, ignoring case. It may contain the wildcards * and ?, or a digest.
    """
    query = {"pattern": pattern or ""} | {flag: "1" for flag, is_set in flags.items() if is_set}
    catalog: CatalogShape = admin_get(socket, "/cluster/images", query)
    if as_json:
        print_json(catalog)
    elif catalog["images"]:
        columns = ("IMAGE", "DIGEST", "SIZE", "PLATFORMS", "COPIES", "ZONES", "COVER", "NOTE")
        print_table(columns, list(map(_image_row, catalog["images"])))
        print_line(_count_images(catalog), err=True)
        _print_remedies(catalog["images"])
    else:
        print_line(_no_images(pattern, **flags), err=True)
    if catalog["missing"]:
        missing = format_names([f"{name} ({reason})" for name, reason in catalog["missing"].items()])
        print_line(
            "warning: this list is partial, so images may be missing or have more copies; images on these "
            f"members are not counted: {missing}",
            err=True,
        )
    if lost := [name for name in catalog["unreachable"] if name not in catalog["missing"]]:
        print_line(
            f"warning: the peer port fails on {format_names(lost)}, so images may be missing", err=True
        )
    if catalog["truncated"]:
        print_line(
            "warning: the cluster has too many images to list them all; look up a single image with "
            "`spegel-gossip holders IMAGE`",
            err=True,
        )


def _count_images(catalog: CatalogShape) -> str:
    counts = [f"{catalog['uncovered']:,} without outage cover"]
    if catalog["unknown"]:
        counts.append(f"{catalog['unknown']:,} unknown")
    counts.append(f"{catalog['single_copies']:,} with a single copy")
    return f"{format_count(catalog['total'], 'image')}: {', '.join(counts)}"


def _no_images(pattern: str | None, *, in_use: bool, uncovered: bool, at_risk: bool) -> str:
    subject = "no image in use" if in_use else "no image"
    if pattern:
        kind = " without outage cover" if uncovered else " at risk of being lost" * at_risk
        return f"{subject}{kind} matches {pattern!r}; the wildcards are * and ?"
    if uncovered:
        return f"{subject} lacks outage cover"
    if at_risk:
        return f"{subject} is at risk of being lost from the cluster"
    return "no image is in use" if in_use else "the cluster holds no images"


def _print_remedies(rows: Sequence[ClusterImageShape]) -> None:
    """Print each remedy once, after the images that need it. A command names the first of them."""
    groups: dict[tuple[str, str], list[ClusterImageShape]] = {}
    for row in rows:
        if row["remedy"]:
            general = re.sub(rf"\S+@{re.escape(row['digest'])}", "", row["remedy"]).replace(row["name"], "")
            groups.setdefault((row["cause"], general), []).append(row)
    for group in sorted(groups.values(), key=len, reverse=True)[:MAX_LISTED]:
        names = format_names(list(dict.fromkeys(row["name"] for row in group)), shown=2)
        print_line(err=True)
        print_line(f"{group[0]['reason']}: {names}", err=True)
        print_line(INDENT + group[0]["remedy"], err=True)
    if len(groups) > MAX_LISTED:
        print_line(err=True)
        print_line(f"use --json or a PATTERN to see all {len(groups):,} remedies", err=True)


def _image_row(image: ClusterImageShape) -> tuple[object, ...]:
    holder = f", on {image['holders'][0]}" if image["copies"] == 1 else ""
    warm, shortfall = image["warm"], image["shortfall"]
    is_move_news = image["moved_to"] and image["cause"] not in {"moved", "platform"}
    notes = (
        image["reason"],
        f"tag moved to {short_digest(image['moved_to'])}" if is_move_news else "",
        shortfall and shortfall + holder,
        f"warm on {format_count(warm, 'node')}" if warm else "",
        "base for builds in pods" if image["base"] else "",
    )
    return (
        image["name"].partition("@")[0],
        short_digest(image["digest"]),
        format_bytes(image["size"]),
        ",".join(image["platforms"]) or "-",
        image["copies"],
        ",".join(image["zones"]) or "-",
        Cell(image["cover"], _COVER_STYLES.get(image["cover"], "yellow")),
        Cell("; ".join(filter(None, notes)), _risk_style(image)),
    )


def _risk_style(image: ClusterImageShape) -> str:
    if image["copies"] < image["wanted"]:
        return "red"
    if image["risk"]:
        return "yellow"
    return "green"
