"""Renders the saved results into the README and the manual. Run `scripts/make performance`.

Each table replaces the lines between `<!-- results:NAME -->` and `<!-- end -->`. A table is a function that
yields its header and then its rows. The names in `PARAGRAPHS` give a paragraph instead.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from pathlib import Path
from textwrap import fill

from benchmarks import chart, summary
from benchmarks.aged import images_mebibytes, load_mebibytes
from benchmarks.builds import CASES as BASES
from benchmarks.cells import megabytes, spread, timed
from benchmarks.harness import ROOT, time_bound
from benchmarks.herds import CASES as HERDS
from benchmarks.pulls import BUSY, CPU
from benchmarks.saved import NotSavedError, Results
from benchmarks.starts import CONTAINERD_CPU, MIRROR_CPU
from benchmarks.starts import NODES as STARTING_NODES
from benchmarks.summary import COPIES
from benchmarks.uneven import CASES as UNEVEN

PAGES = [
    ROOT / page
    for page in ("README.md", "docs/performance.md", "docs/tasks/resources.md", "benchmarks/README.md")
]
PAGE_WIDTH = 120
CONTESTANTS = chart.CONTESTANTS
COLUMNS = tuple(CONTESTANTS.values())
UPDATE_COLUMNS = {
    "no_mirror": CONTESTANTS["no_mirror"],
    "spegel": CONTESTANTS["spegel"],
    "unwarmed": CONTESTANTS["ours"],
    "ours": "with `warmUpdates`",
}
FAR_COLUMNS = {**CONTESTANTS, "cluster": "with the policy `cluster`"}

Rows = Iterator[Sequence[str]]

TABLES: dict[str, Callable[[Results], Rows]] = {}


def table(function: Callable[[Results], Rows]) -> Callable[[Results], Rows]:
    TABLES[function.__name__] = function
    return function


def comparison(saved: Results, benchmark: str, prefix: str, name: str, digits: int = 2) -> list[str]:
    """Return one cell for each contestant. Only mirrors have a figure for a mirror's cost."""
    has_baseline = not re.search(r"per GB|mirrors|MiB", name)
    return [
        spread(saved.values(benchmark, prefix + one, name), digits)
        if has_baseline or one != "no_mirror"
        else ""
        for one in CONTESTANTS
    ]


@table
def headline(saved: Results) -> Rows:
    yield "case", *COLUMNS
    for row in summary.ROWS:
        yield row(saved)


@table
def herds(saved: Results) -> Rows:
    yield "case", *COLUMNS
    for name, case in HERDS.items():
        cells = (timed(saved, "herds", f"{name}-{one}", "seconds", COPIES) for one in CONTESTANTS)
        yield summary.pull_of(case), *cells


@table
def gigabit(saved: Results) -> Rows:
    yield "", CONTESTANTS["spegel"], CONTESTANTS["ours"]
    for title, name, digits in (
        ("CPU seconds per GB, while three nodes pull a new image", "cold, CPU seconds per GB", 1),
        ("CPU seconds per GB, while two nodes read from a third", "held, CPU seconds per GB", 1),
        (
            "CPU seconds of all mirrors, while one node pulls a new image",
            "lone, CPU seconds of all mirrors",
            2,
        ),
        ("peak resident memory of a mirror, in MiB", "peak MiB", 0),
    ):
        yield title, *comparison(saved, "gigabit", "", name, digits)[1:]


def _far_rows(saved: Results, prefix: str, titles: dict[str, str], columns: dict[str, str]) -> Rows:
    yield "case", *columns.values()
    for case, title in titles.items():
        names = f"{case}, seconds", f"{case}, copies"
        yield title, *(timed(saved, "far", f"{prefix}-{one}", *names) for one in columns)


@table
def far(saved: Results) -> Rows:
    titles = {
        "held": "a peer holds the image",
        "new": "one node pulls a new image",
        "small layers": "one node pulls an update of two small layers",
        "update": "four nodes pull the two-layer update in turn (sum of the four times)",
        "always": "`imagePullPolicy: Always`, with the image on the node",
    }
    return _far_rows(saved, "pulls_80", titles, FAR_COLUMNS)


@table
def private(saved: Results) -> Rows:
    yield "round trips for a private image", *COLUMNS
    for case, title in {
        "first node": "the first node pulls an update",
        "update": "a node pulls an update that a peer has",
        "always": "`imagePullPolicy: Always`, with the image on the node",
    }.items():
        yield title, *comparison(saved, "far", "private-", f"{case}, round trips", 0)


@table
def lossy(saved: Results) -> Rows:
    titles = {"held": "a peer across the link holds the image", "herd": "all four pull a new image"}
    return _far_rows(saved, "lossy", titles, CONTESTANTS)


@table
def rollouts(saved: Results) -> Rows:
    yield "case", *COLUMNS
    for case, title in {
        "cold": "all four pull a new image",
        "first": "all four pull a new image, with newly started mirrors",
        "held": "one node has the image, and three pull it",
        "new node": "a fifth node joins, and immediately pulls what the others hold",
    }.items():
        # Only our mirrors learn from a first pull.
        cases = {one: "cold" if case == "first" and one != "ours" else case for one in CONTESTANTS}
        cells = (
            timed(saved, "rollouts", f"slow-{one}", f"{own}, seconds", f"{own}, copies")
            for one, own in cases.items()
        )
        yield title, *cells


@table
def cost(saved: Results) -> Rows:
    yield "case", "", *COLUMNS
    for case, title in {
        "warm": "three nodes read 300 MB from one holder",
        "many": "one node reads 200 layers of 100 kB from a holder",
    }.items():
        for name in ("seconds", COPIES, CPU):
            yield title * (name == "seconds"), name, *comparison(saved, "cost", f"{case}-", name, 1)


@table
def warm(saved: Results) -> Rows:
    yield "", *UPDATE_COLUMNS.values()
    for name, title, digits in (
        ("wait, seconds", "the sum of the four waits, in seconds", 1),
        ("first wave, pulls", "the first node's wait, relative to no mirror", 2),
        ("copies", "copies", 2),
    ):
        yield (
            title,
            *(spread(saved.values("updates", f"one_by_one-{one}", name), digits) for one in UPDATE_COLUMNS),
        )


@table
def builds(saved: Results) -> Rows:
    titles = {
        "no_mirror": CONTESTANTS["no_mirror"],
        "cache": "Distribution as a pull-through cache",
        "ours": "spegel-gossip with `podImages`",
    }
    yield "base image", "BuildKit's mirror", "counted pulls", "copies"
    for case, layers in BASES.items():
        for name, title in titles.items():
            pulls = spread(saved.values("builds", f"{case}-{name}", "counted pulls"), 0)
            copies = spread(saved.values("builds", f"{case}-{name}", "copies"))
            yield megabytes(layers) if name == "no_mirror" else "", title, pulls, copies


@table
def busy(saved: Results) -> Rows:
    yield "the image, and the mirror's CPU request", "copies", "time relative to no mirror"
    names = "copies", "time relative to no mirror", "idle nodes, time relative to no mirror"
    for part, title in {
        "programs_100m": "80 MB of programs, with the chart's 100m",
        "small_files_100m": "27 MB of small files, with 100m",
        "random_bytes_100m": "80 MB of random bytes, with 100m",
        "programs_500m": "80 MB of programs, with 500m",
        "programs_1000m": "the same, with a whole core",
    }.items():
        yield title, *(spread(saved.values("busy", f"{part}-ours", name)) for name in names[:2])
    copies, busy_nodes, idle_nodes = (spread(saved.values("busy", "half_busy-ours", one)) for one in names)
    yield (
        "80 MB of programs with 100m, on two busy and two idle nodes (the busy nodes' time)",
        copies,
        busy_nodes,
    )
    yield "the same run (the idle nodes' time)", "", idle_nodes
    copies = spread(saved.values("busy", "first_herd-ours", "copies"))
    yield "no busy pods, but eight nodes share two cores while they pull 100 MB", copies, "not compared"


@table
def starts(saved: Results) -> Rows:
    yield "images", "who pulls them all", *COLUMNS
    for shape, images in {"tiny": "30 tiny", "real": "20 of real shapes"}.items():
        for case, count in product(("new", "new node"), STARTING_NODES):
            nodes = "1 node" if count == 1 else f"{count} nodes"
            names = f"{case}, seconds", f"{case}, copies"
            yield (
                images,
                nodes if case == "new" else f"a new node beside {nodes}",
                *(timed(saved, "starts", f"{shape}_{count}-{one}", *names) for one in CONTESTANTS),
            )


@table
def starts_cpu(saved: Results) -> Rows:
    columns = {**CONTESTANTS, "before": "0.20.0"}
    yield "three nodes pull 30 tiny images", *columns.values()
    for name, digits in ("seconds", 1), (CONTAINERD_CPU, 0), (MIRROR_CPU, 0):
        yield (
            name,
            *(
                ""
                if (name, one) == (MIRROR_CPU, "no_mirror")
                else spread(saved.values("starts", f"tiny_3-{one}", f"new, {name}"), digits)
                for one in columns
            ),
        )


@table
def uneven(saved: Results) -> Rows:
    def cell(part: str, prefix: str = "") -> str:
        return timed(saved, "uneven", part, f"{prefix}seconds", f"{prefix}registry copies")

    yield "case", *COLUMNS, "spegel-gossip, second image"
    for name, case in UNEVEN.items():
        if case.holders:
            image, (_, upload) = megabytes(case.layers), case.slow_link
            title = f"One node pulls {image}. The only holder uploads at {upload:.0f} Mbit/s."
        else:
            title = f"{summary.pull_of(case)} The slow node starts first."
        next_image = cell(f"{name}-ours", "next image, ") if case.has_next_image else "not measured"
        yield title, *(cell(f"{name}-{one}") for one in CONTESTANTS), next_image


@table
def pace(saved: Results) -> Rows:
    yield "benchmark", "case", "the registry's Mbit/s", "busy share of the CPUs, with spegel-gossip"
    for benchmark, cases in {"herds": HERDS, "uneven": UNEVEN}.items():
        for name, case in cases.items():
            share = saved.median(benchmark, f"{name}-ours", BUSY)
            yield f"`{benchmark}`", f"`{name}`", f"{case.links.registry:,.0f}", f"{share:.0%}"


@table
def late(saved: Results) -> Rows:
    yield "what is wrong", "seconds with no mirror", "with spegel-gossip"
    for part, title in {
        "slow_route": "the lease holder gets 2 Mbit/s",
        "queued": "the layers wait in the lease holder's queue, behind a large image",
        "hanging": "the lease holder's requests hang",
        "rate_limited": "the lease holder's requests get 429",
        "once_late": "the registry was once late, and now the only holder is slow",
        "blocked": "the holder drops TCP, while the node also pulls an import from it",
        "starved_holder": "the lease holder's mirror has 20m of CPU",
        "starved_and_lost": "the node's own mirror has 200m, and another node is lost",
        "starved_50m": "the node's own mirror has 50m",
        "starved_20m": "the node's own mirror has 20m",
        "starved_and_cold": "the same, and it leaves the whole pull to the registry",
    }.items():
        theirs, ours = (saved.median("late", part, f"seconds, {one}") for one in ("no_mirror", "ours"))
        yield title, f"{theirs:.1f}", f"**{ours:.1f}**" if ours > time_bound(theirs) else f"{ours:.1f}"


@table
def footprint(saved: Results) -> Rows:
    yield "images on each node", "anonymous memory, MiB", "working set, MiB", "resident program files, MiB"
    for part, title in {"empty": "none", "typical": "100", "full": "1,000"}.items():
        names = "MiB", "working set, MiB", "program files, MiB"
        yield title, *(f"{saved.median('footprint', f'{part}-ours', name):.0f}" for name in names)


@table
def sizing(saved: Results) -> Rows:
    history = saved.median("aged", "ours", "facts, MiB") - saved.median("aged", "ours", "new, MiB")
    rows = {
        "a mirror that has just started": saved.median("footprint", "empty-ours", "working set, MiB"),
        "each 1,000 images on the node": images_mebibytes(saved),
        "the history of pulls and former nodes, at most, after months of running": history,
        "transfer buffers, in the extreme case of 300 slow transfers at once": load_mebibytes(saved),
    }
    yield "what needs memory", "MiB"
    for title, mebibytes in rows.items():
        yield title, f"{mebibytes:.0f}"
    yield "**the worst case with 1,000 images**", f"**{sum(map(round, rows.values()))}**"


@table
def aged(saved: Results) -> Rows:
    yield "what has filled the tables, besides the rows above", "MiB"
    for stage, title in {
        "new": "nothing",
        "builds": "4,096 images were pulled and removed",
        "members": "16,384 other nodes have come and gone",
        "repositories": "8,192 repositories were used",
        "filters": "220,000 digests were checked against the filters",
        "copies": "4,096 spares or warm images were removed",
        "facts": "facts about logins, imports and purges",
    }.items():
        yield title, f"{saved.median('aged', 'ours', f'{stage}, MiB'):.0f}"


@table
def memory(saved: Results) -> Rows:
    yield "load", "memory"
    for name, title in {
        "worst sample before the pull, MiB": "60 slow downloads and 256 slow uploads",
        "worst sample, MiB": "and a pull in pieces on top of that",
    }.items():
        yield (title, f"{saved.median('memory', 'crowded-ours', name):.0f} MiB")


@table
def simulated_herds(saved: Results) -> Rows:
    yield "all nodes pull one layer of 1 GB", "result"
    ratio, copies = (
        saved.median("swarm", "fast", one) for one in ("time relative to one download", "registry copies")
    )
    yield "32 nodes on 10 Gbit/s links", f"{ratio:.2f} times as long as one download, and {copies:.2f} copies"
    rate = saved.median("swarm", "link", "Gbit/s")
    yield "one 10 Gbit/s link of pieces, with a round trip of 2 ms", f"{rate:.1f} Gbit/s"


@table
def drawn(saved: Results) -> Rows:
    yield "", "the first herd", "once the registry is measured"
    for title, name, form in (
        ("the median node", "median node's time relative to no mirror", "{:.2f} times"),
        ("the worst node", "worst node's time relative to no mirror", "{:.1f} times"),
        (
            "clusters with a node over 1.25 times, plus 1 s",
            "share of clusters with a node over 1.25 times plus 1 s",
            "{:.0%}",
        ),
        (
            "clusters with a node over the bound",
            "clusters with a node over twice its time plus 3 s",
            "{:.0f}",
        ),
        ("the most extra copies among alike nodes", "extra registry copies among alike nodes", "{:.2f}"),
        ("the most copies in any cluster", "registry copies", "{:.1f}"),
    ):
        yield title, *(form.format(saved.median("swarm", part, name)) for part in ("fresh", "drawn"))


@table
def membership(saved: Results) -> Rows:
    yield "time until", "10 nodes", "100 nodes"
    for name, title in {
        "all join at once, s": "all know each other, after joining at once",
        "new member known to 99 %, worst, s": "99 % know a new member (worst of 20)",
        "crash known to all, median, s": "all have detected a crash (median of 20)",
        "partition healed, s": "a ten-minute partition has merged",
    }.items():
        yield title, *(f"{saved.median('membership', part, name):.1f} s" for part in ("10", "100"))


@table
def missed(saved: Results) -> Rows:
    yield "benchmark", "part", "target", "result", "limit"
    targets = list(saved.missed_targets())
    for benchmark, part, name, target in targets:
        yield f"`{benchmark}`", f"`{part}`", name, f"{target.value:g}", f"`{target.limit}`"
    if not targets:
        yield "none", "", "", "", ""


PARAGRAPHS: dict[str, Callable[[Results], str]] = {
    "gain": summary.gain,
    "trade_off": summary.trade_off,
    "overhead": summary.overhead,
    "origin": Results.origin,
}
"""`origin` names the release and the machine of the figures above it, so it comes last on its page."""


def render(name: str, saved: Results) -> str:
    try:
        if name in PARAGRAPHS:
            return fill(PARAGRAPHS[name](saved), PAGE_WIDTH, break_on_hyphens=False)
        header, *rows = TABLES[name](saved)
    except NotSavedError as error:
        return f"*{error}*"
    lines = [" ".join(["|", *(f"{cell} |".lstrip() for cell in row)]) for row in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines)


def rendered_page(page: Path) -> str:
    saved = Results()
    marked = re.compile(r"(<!-- results:(\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
    return marked.sub(lambda found: f"{found[1]}\n{render(found[2], saved)}\n\n{found[3]}", page.read_text())


def rendered_files() -> dict[Path, str]:
    return {page: rendered_page(page) for page in PAGES} | {chart.CHART: chart.render()}


if __name__ == "__main__":
    for path, text in rendered_files().items():
        path.write_text(text)
