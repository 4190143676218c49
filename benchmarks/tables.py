"""Renders the saved results into the README and the manual. Run `scripts/make performance`.

Each table replaces the lines between `<!-- results:NAME -->` and `<!-- end -->`. A table is a function that
yields its header and then its rows. The names in `PARAGRAPHS` give a paragraph instead.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median
from textwrap import fill

from benchmarks import chart, summary
from benchmarks.cells import spread, timed, with_wide_range
from benchmarks.harness import ROOT
from benchmarks.saved import NotSavedError, Results
from benchmarks.summary import COPIES

PAGES = (ROOT / "README.md", ROOT / "docs" / "performance.md", ROOT / "benchmarks" / "README.md")
PAGE_WIDTH = 120
CONTESTANTS = chart.CONTESTANTS
COLUMNS = tuple(CONTESTANTS.values())
UPDATES = {
    "one_by_one": "one by one, as a DaemonSet",
    "two_waves": "two waves of two nodes",
    "three_images": "one by one, with three images for each pod",
    "large_one_by_one": "one by one, with one large layer",
    "large_two_waves": "two waves, with one large layer",
}
UPDATE_COLUMNS = {
    "no_mirror": CONTESTANTS["no_mirror"],
    "spegel": CONTESTANTS["spegel"],
    "unwarmed": CONTESTANTS["ours"],
    "ours": "with `warmUpdates`",
}
WAIT = "wait, pulls"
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
    titles = {case: f"{case} nodes pull a new image" for case in summary.HERDS}
    for case, title in (titles | {"one_holder": "one node has the image, and three pull it"}).items():
        yield title, *(timed(saved, "herds", f"{case}-{one}", "seconds", COPIES) for one in CONTESTANTS)


@table
def gigabit(saved: Results) -> Rows:
    yield "", CONTESTANTS["spegel"], CONTESTANTS["ours"]
    for title, name, digits in (
        ("CPU seconds per GB, while three nodes pull a new image", "cold, CPU seconds per GB", 1),
        ("CPU seconds per GB, while two nodes read from a third", "held, CPU seconds per GB", 1),
        ("peak resident memory of a mirror, in MiB", "peak MiB", 0),
    ):
        yield title, *comparison(saved, "gigabit", "", name, digits)[1:]


@table
def aims(saved: Results) -> Rows:
    yield "", CONTESTANTS["spegel"], CONTESTANTS["ours"], "aim"
    for title, name, digits, aim in (
        (
            "CPU seconds of all mirrors while one node pulls a new image",
            *("lone, CPU seconds of all mirrors", 2, "twice Spegel's"),
        ),
        ("CPU seconds per GB while two nodes read from a holder", "held, CPU seconds per GB", 1, "Spegel's"),
        ("peak resident MiB", "peak MiB", 0, "the chart's request of 96"),
    ):
        yield title, *comparison(saved, "gigabit", "", name, digits)[1:], aim


def _far_rows(saved: Results, prefix: str, titles: dict[str, str], columns: dict[str, str]) -> Rows:
    yield "case", *columns.values()
    for case, title in titles.items():
        names = f"{case}, seconds", f"{case}, copies"
        yield title, *(timed(saved, "far", f"{prefix}-{one}", *names) for one in columns)


@table
def far(saved: Results, milliseconds: int = 80) -> Rows:
    titles = {
        "held": "a peer holds the image",
        "new": "one node pulls a new image",
        "small layers": "one node pulls an update of two small layers",
        "herd": "four nodes pull a new image together",
        "update": "four nodes pull the two-layer update in turn (sum of the four times)",
        "always": "`imagePullPolicy: Always`, with the image on the node",
    }
    return _far_rows(saved, f"pulls_{milliseconds}", titles, FAR_COLUMNS)


@table
def far_20(saved: Results) -> Rows:
    return far(saved, 20)


@table
def lossy(saved: Results) -> Rows:
    titles = {"held": "a peer across the link holds the image", "herd": "all four pull a new image"}
    return _far_rows(saved, "lossy", titles, CONTESTANTS)


@table
def rollouts(saved: Results) -> Rows:
    yield "case", "registry", *COLUMNS
    for case, title in {
        "cold": "all four pull a new image",
        "first": "all four pull a new image, with newly started mirrors",
        "held": "one node has the image, and three pull it",
        "new node": "a fifth node joins, and immediately pulls what the others hold",
    }.items():
        for registry in ("slow", "fast"):
            # Only our mirrors learn from a first pull.
            cases = {one: "cold" if case == "first" and one != "ours" else case for one in CONTESTANTS}
            cells = (
                timed(saved, "rollouts", f"{registry}-{one}", f"{own}, seconds", f"{own}, copies")
                for one, own in cases.items()
            )
            yield title * (registry == "slow"), registry, *cells


@table
def cost(saved: Results) -> Rows:
    yield "case", "", *COLUMNS
    for case, title in {
        "large": "one node reads 300 MB from three holders",
        "warm": "three nodes read 300 MB from one holder",
        "cold": "three nodes pull a new image of twenty 3 MB layers",
        "many": "one node reads 200 layers of 100 kB from a holder",
    }.items():
        for name in ("seconds", "registry copies", "CPU seconds per GB of the median reader"):
            yield title * (name == "seconds"), name, *comparison(saved, "cost", f"{case}-", name, 1)


@table
def packets(saved: Results) -> Rows:
    def cell(part: str) -> str:
        return spread(saved.values("cost", part, "CPU seconds per GB of the median reader"), 1)

    yield "packets", CONTESTANTS["spegel"], CONTESTANTS["ours"]
    for case, title in {"relay": "merged", "packets": "single"}.items():
        yield title, *(cell(f"{case}-{one}") for one in ("spegel", "ours"))


@table
def warm(saved: Results) -> Rows:
    def cells(cases: Iterable[str], name: str) -> Iterator[str]:
        for one in UPDATE_COLUMNS:
            yield spread(
                [value for case in cases for value in saved.values("updates", f"{case}-{one}", name)]
            )

    yield "roll-out", *UPDATE_COLUMNS.values()
    for case in ("one_by_one", "two_waves", "three_images"):
        yield (
            UPDATES[case],
            *(with_wide_range(saved.values("updates", f"{case}-{one}", WAIT), 2) for one in UPDATE_COLUMNS),
        )
    yield "all roll-outs: the wait of the first wave", *cells(UPDATES, "first wave, pulls")
    yield "all roll-outs: copies", *cells(UPDATES, "copies")


@table
def updates(saved: Results) -> Rows:
    yield "roll-out", "", *UPDATE_COLUMNS.values()
    for case, title in UPDATES.items():
        for name in (
            WAIT,
            "first wave, pulls",
            "copies",
            "most unpacked by a node",
            "CPU seconds per mirror",
        ):
            cells = (
                ""
                if one == "no_mirror" and "mirror" in name
                else spread(saved.values("updates", f"{case}-{one}", name))
                for one in UPDATE_COLUMNS
            )
            yield title * (name == WAIT), name, *cells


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
def distance(saved: Results) -> Rows:
    def row(title: str, part: str, pull: str) -> list[str]:
        names = "seconds with no mirror", "seconds", "copies"
        return [title, *(spread(saved.values("distance", f"{part}-ours", f"{pull}, {one}")) for one in names)]

    yield "case", "seconds with no mirror", "with spegel-gossip", "copies"
    for pull, title in {"herd": "all four pull", "lone pull": "one pulls what the other zone holds"}.items():
        for milliseconds in (2, 80, 160, 280):
            yield row(f"{title}, {milliseconds} ms apart", f"regions_{milliseconds}", pull)
    share = max(saved.values("distance", "tunnel-ours", "share through the tunnel"))
    yield row(f"a neighbour and a far node hold it, and the far one sends {share:.0%}", "tunnel", "pull")


@table
def uneven(saved: Results) -> Rows:
    def cell(part: str, prefix: str = "") -> str:
        return timed(saved, "uneven", part, f"{prefix}seconds", f"{prefix}registry copies")

    yield "case", *COLUMNS, "spegel-gossip, second image"
    for case, title in {
        "slow_link": "all nodes start together",
        "slow_link_first": "the slow node starts first",
        "small_image_first": "the slow node starts first, and the image is 28 MB",
        "large_layers_first": "the slow node starts first, with four nodes in all and three 20 MB layers",
        "slow_holder": "only two nodes: one pulls, and the other has the image but uploads at 20 Mbit/s",
    }.items():
        next_image = cell(f"{case}-ours", "next image, ") if case.endswith("_first") else "not measured"
        yield title, *(cell(f"{case}-{one}") for one in CONTESTANTS), next_image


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
        yield title, f"{theirs:.1f}", f"**{ours:.1f}**" if ours > 2 * theirs + 3 else f"{ours:.1f}"


@table
def patience(saved: Results) -> Rows:
    yield "what happens", "copies", "seconds"
    for part, title in {
        "holder_pauses": "the only holder pauses for 3 s",
        "lease_holder_pauses": "the lease holder pauses for 4 s, in a cold herd of four",
        "containerd_pauses": "the reader's containerd pauses for 3 s",
        "registry_pauses": "the registry pauses for 5 s, in a cold herd of four",
        "registry_slows": "the registry slows to a third, in a cold herd of four",
        "registry_recovers": "the holder sends at a quarter of the link, after a slow spell of the registry",
        "late_responses": "each request takes 3 s longer, and six nodes pull 3 MB",
        "unmeasured": "a held image, and the registry is not measured",
        "thin_uplink": "three nodes share 2 Mbit/s to a registry that is not measured",
        "shared_uplink": "three nodes share 20 Mbit/s with another pull",
    }.items():
        copies, seconds = (saved.median("patience", part, f"{one}, ours") for one in ("copies", "seconds"))
        yield title, f"{copies:.2f}", f"{seconds:.0f}"


@table
def new_nodes(saved: Results) -> Rows:
    names = {"workloads from peers, %": 0, "network plugin from peers, %": 0, "last pod starts, s": 1}
    yield "setup", *names
    for part, title in {
        "no_mirror": "no mirror",
        "built_in": "k3s's embedded Spegel",
        "default": "**default**",
        "hints_gone": "default, and every hinted seed is gone",
        "instant_network": "default, but the pod network works at once",
        "preloaded": "the mirror's image is preloaded",
        "taint": "startup taint",
        "taint_outage": "taint, preloaded, and the registry is down",
        "systemd": "before the kubelet",
        "systemd_outage": "the same, and the registry is down",
    }.items():
        yield title, *(spread(saved.values("new_nodes", f"{part}-1", name), names[name]) for name in names)


@table
def idle(saved: Results) -> Rows:
    names = {"cpu_percent": 1, "sent_bytes_per_s": 0, "sent_packets_per_s": 1}
    yield "members", "% of one core", "bytes sent each second", "packets"
    for part in ("8", "1000"):
        yield f"{int(part):,}", *(spread(saved.values("idle", part, name), names[name]) for name in names)


@table
def footprint(saved: Results) -> Rows:
    yield "images on each node", "MiB", "once the status page has been opened"
    for part, title in {"empty": "none", "typical": "100", "full": "1,000"}.items():
        names = "MiB", "after the status page, MiB"
        yield title, *(f"{saved.median('footprint', f'{part}-ours', name):.0f}" for name in names)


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
def stream(saved: Results) -> Rows:
    yield "one stream between two nodes", "Mbit/s"
    for name in ("nearby", "30 ms away"):
        yield name, spread(saved.values("memory", "lone-ours", f"{name}, Mbit/s"), 0)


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


def first_herds(saved: Results) -> str:
    copies = saved.values("herds", "first_herds-ours", COPIES)
    return (
        f"In {len(copies)} more runs with three nodes, the registry sent a median of {median(copies):.2f} "
        f"copies, and at most {max(copies):.2f}."
    )


PARAGRAPHS: dict[str, Callable[[Results], str]] = {
    "gain": summary.gain,
    "trade_off": summary.trade_off,
    "overhead": summary.overhead,
    "first_herds": first_herds,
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
