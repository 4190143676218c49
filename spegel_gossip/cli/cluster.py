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
    ProblemShape,
)
from spegel_gossip.util.findings import Check, CheckGroup, format_bytes, format_count, format_names

MAX_DETAILED = 4
"""Maximum number of problems for which `doctor --cluster` prints a remedy as well as a title."""

MAX_LISTED = 10
"""Maximum number of problems that are printed, so that the output fits on a screen."""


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
@click.option(
    "--at-risk",
    is_flag=True,
    help="List only images that have no outage cover, or are stored on a single node or on fewer nodes than "
    "the mirror's setting `--min-copies` requires.",
)
@admin_options
def images(pattern: str | None, at_risk: bool, as_json: bool, socket: Path) -> None:
    """List the images in the cluster with their size, platforms, copies and zones.

    PATTERN matches any part of the name, ignoring case. It may contain the wildcards * and ?, or a digest.
    """
    query = {"pattern": pattern or ""} | ({"at_risk": "1"} if at_risk else {})
    catalog: CatalogShape = admin_get(socket, "/cluster/images", query)
    if as_json:
        print_json(catalog)
    elif catalog["images"]:
        columns = ("IMAGE", "DIGEST", "SIZE", "PLATFORMS", "COPIES", "ZONES", "NOTE")
        print_table(columns, list(map(_image_row, catalog["images"])))
        print_line(f"{format_count(catalog['total'], 'image')}, {catalog['at_risk']:,} at risk", err=True)
    elif pattern:
        print_line(
            f"no image{' at risk of being lost' if at_risk else ''} matches {pattern!r}; "
            "the wildcards are * and ?",
            err=True,
        )
    else:
        print_line(
            "no image is at risk of being lost from the cluster"
            if at_risk
            else "the cluster holds no images",
            err=True,
        )
    if catalog["missing"]:
        missing = format_names([f"{name} ({reason})" for name, reason in catalog["missing"].items()])
        print_line(
            "warning: this list is partial, so images may be missing or have more copies; images on these "
            f"members are not counted: {missing}",
            err=True,
        )
    if catalog["truncated"]:
        print_line(
            "warning: the cluster has too many images to list them all; look up a single image with "
            "`spegel-gossip holders IMAGE`",
            err=True,
        )


def _image_row(image: ClusterImageShape) -> tuple[object, ...]:
    holder = f", on {image['holders'][0]}" if image["copies"] == 1 else ""
    warm = image["warm"]
    notes = (image["risk"] + holder, f"warm on {format_count(warm, 'node')}" if warm else "")
    return (
        image["name"].partition("@")[0],
        short_digest(image["digest"]),
        format_bytes(image["size"]),
        ",".join(image["platforms"]) or "-",
        image["copies"],
        ",".join(image["zones"]) or "-",
        Cell("; ".join(filter(None, notes)), _risk_style(image)),
    )


def _risk_style(image: ClusterImageShape) -> str:
    if image["copies"] < image["wanted"]:
        return "red"
    if image["risk"]:
        return "yellow"
    return "green"
