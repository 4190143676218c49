"""What the dashboard shows in each situation. One Prometheus holds them all, each as a cluster of its own."""

from dataclasses import dataclass, field

import pytest

from deploy.grafana import Grafana, panels
from deploy.prometheus import prometheus_with

NOW = 80
"""The minute of the queries. Each mirror is scraped once a minute, from minute 0."""

LONG_AGO = -(10**6)
MB = 10**6

SAVED = 'transfer_arrived_bytes_total{origin="complete",'
HITS = 'registry_requests_total{kind="blob",method="GET",outcome="peer",'
MISSES = 'registry_requests_total{kind="blob",method="GET",outcome="miss",'
ALIVE = 'members{state="alive",'
CLOCK = 'check{check="clock",'
STATE_DIR = 'check{check="state-dir",'
REGISTRY = 'check{check="registry",'
RATIO = 'peer_pull_time_ratio{size="100MB-1GB",'
IDLE = {"build_info{": 1, SAVED: 0, HITS: 0, MISSES: 0, CLOCK: 0, STATE_DIR: 0, REGISTRY: 0}


@dataclass
class Mirror:
    """A target. A series is a constant, or its values by the minute from which each holds."""

    series: dict = field(default_factory=dict)
    started: int | dict = LONG_AGO
    """The minute at which the process started, likewise."""

    scraped: range | list = range(NOW + 1)
    down: range | list = range(0)
    labels: str = 'job="spegel-gossip"'
    node: str = ""


def value_at(history, minute):
    if not isinstance(history, dict):
        return history
    return history.get(max((since for since in history if since <= minute), default=None))


def samples(cluster, mirrors):
    for number, mirror in enumerate(mirrors):
        node = mirror.node or f"n{number}"
        target = f'cluster="{cluster}",node="{node}",instance="{node}:21502",{mirror.labels}'
        for minute in mirror.scraped:
            values = {"up{": int(minute not in mirror.down)}
            if minute not in mirror.down:
                for name, history in (IDLE | {ALIVE: len(mirrors)} | mirror.series).items():
                    prefix = "" if name.startswith("process") else "spegel_gossip_"
                    values[prefix + name] = value_at(history, minute)
                values["process_start_time_seconds{"] = value_at(mirror.started, minute) * 60
            for name, value in values.items():
                if value is not None:
                    yield f"{name}{target}}} {value} {minute * 60}\n"


def new_node(series, *, at, **more):
    return Mirror(series, **{"started": at - 1, "scraped": range(at, NOW + 1)} | more)


def busy(number):
    """Return a mirror that has the worst values of its cluster for one minute, or never."""
    lag = 'loop_lateness_seconds_bucket{{le="{}",'.format
    peak = {0: 1, number: 1000 + number, number + 1: 1}
    count = {minute: minute for minute in range(NOW + 1)}
    return Mirror(
        {
            "process_resident_memory_bytes{": peak,
            "swim_local_health{": peak,
            "loop_lateness_seconds_sum{": {0: 0, number: number},
            lag(1): count,
            lag("+Inf"): count,
            CLOCK: 1,
            STATE_DIR: 2 * (number == 123),
        },
        scraped=range(NOW - 20, NOW + 1),
    )


PULLED = {SAVED: {0: 0, 40: 30 * MB}, HITS: {0: 0, 40: 8}}
FOREIGN = dict.fromkeys([*IDLE, ALIVE])
TWO = {ALIVE: 2}

CLUSTERS = {
    "idle": [Mirror()] * 3,
    "large": [Mirror(PULLED)] * 200,
    "large and busy": [busy(number) for number in range(200)],
    "warning": [Mirror(), Mirror({CLOCK: 1})],
    "failing": [Mirror({CLOCK: 1}), Mirror({STATE_DIR: {0: 0, NOW: 2}})],
    "recovered": [Mirror(), Mirror({STATE_DIR: {0: 2, NOW: 0}}, down=range(50, 60))],
    "without checks": [Mirror(dict.fromkeys([CLOCK, STATE_DIR, REGISTRY]))],
    "split": [Mirror({ALIVE: {0: 4, NOW - 6: 2}})] * 4,
    "joining": [Mirror({ALIVE: 1}), new_node({ALIVE: 1}, at=NOW)],
    "two installations": [Mirror(TWO), Mirror(TWO), Mirror({ALIVE: 1}, labels='job="other"')],
    "one down": [Mirror(TWO), Mirror(TWO), Mirror(down=range(70, NOW + 1))],
    "one never started": [Mirror(TWO), Mirror(TWO), Mirror(down=range(NOW + 1))],
    "one restarting": [Mirror(), Mirror(down=[NOW])],
    "one removed": [*[Mirror({ALIVE: {0: 3, 70: 2}})] * 2, Mirror(scraped=range(70))],
    "foreign target down": [Mirror({ALIVE: 1}), Mirror(FOREIGN), Mirror(down=range(NOW + 1))],
    "down in a shared job": [Mirror({ALIVE: 1}), Mirror(FOREIGN), Mirror(down=range(70, NOW + 1))],
    "all down": [Mirror(PULLED, down=range(50, NOW + 1))] * 2,
    "all vanished": [Mirror(PULLED | {RATIO: 0.5}, scraped=range(50))] * 2,
    "outage": [Mirror({REGISTRY: 1, f'registry_down{{registry="{name}",': 1}) for name in "aab"],
    "partial outage": [Mirror({REGISTRY: 1})],
    "paused": [Mirror({REGISTRY: None, 'check{check="pause",': 1})],
    "faster": [Mirror({RATIO: 0.5, 'peer_pull_time_ratio{size="0-10MB",': 9})],
    "as fast": [Mirror({RATIO: 1.2})],
    "slower": [Mirror({RATIO: 2})],
    "misses first": [Mirror({MISSES: {0: 0, 30: 9}, HITS: {0: 0, 60: 32}})],
    "only misses": [Mirror({MISSES: {0: 0, 30: 9}})],
    "new node": [
        Mirror({SAVED: {0: 500 * MB, 40: 622 * MB}, MISSES: {0: 100, 40: 109}}),
        new_node({SAVED: 28 * MB, HITS: 32}, at=NOW),
    ],
    "new node restarted": [
        new_node({SAVED: {0: 30 * MB, 50: 0, 60: 30 * MB}}, at=30, started={0: 29, 50: 49})
    ],
    "old node restarted": [Mirror({SAVED: {0: 500 * MB, 50: 30 * MB}}, started={0: LONG_AGO, 50: 49})],
    "pod replaced": [
        Mirror({SAVED: 500 * MB}, scraped=range(50), node="a", labels='job="spegel-gossip",pod="old"'),
        new_node({SAVED: 30 * MB}, at=50, node="a", labels='job="spegel-gossip",pod="new"'),
    ],
    "scraped late": [Mirror({SAVED: 500 * MB}, scraped=range(50, NOW + 1))],
}


@pytest.fixture(scope="module")
def show(promtool, tmp_path_factory):
    lines = [line for name, mirrors in CLUSTERS.items() for line in samples(name, mirrors)]
    with prometheus_with(lines, promtool, tmp_path_factory.mktemp("situations")) as prometheus:
        yield lambda cluster, span="1h": Grafana(prometheus, NOW * 60 + 10, span=span, cluster=cluster)


HEALTHY = {
    "Health": ("Healthy", "green"),
    "Nodes": (3, "text"),
    "Registries down": ("None seen", "text"),
    "Registry traffic saved": (0, "text"),
    "Cross-zone traffic": ("Unknown", "text"),
    "Mirror hit ratio": ("No requests", "text"),
    "Pull time from peers": ("Not measured", "text"),
}
SPANS = ["5m", "6h", "30d"]


@pytest.mark.parametrize("span", SPANS)
def test_an_idle_cluster_is_healthy(show, span):
    assert show("idle", span).first_row() == HEALTHY


def test_large_numbers_are_not_red(show):
    assert show("large").first_row() == HEALTHY | {
        "Nodes": (200, "text"),
        "Registry traffic saved": (pytest.approx(200 * 30 * MB, rel=0.02), "text"),
        "Mirror hit ratio": (1, "text"),
    }


@pytest.mark.parametrize("span", SPANS)
@pytest.mark.parametrize(
    ("cluster", "expected"),
    {
        "warning": ("Warnings", "orange"),
        "failing": ("Check failing", "red"),
        "recovered": ("Healthy", "green"),
        "without checks": ("Unknown", "orange"),
        "split": ("Cluster split", "red"),
        "joining": ("Nodes changing", "orange"),
        "two installations": ("Healthy", "green"),
        "one down": ("Mirror down", "red"),
        "one never started": ("Mirror down", "red"),
        "one restarting": ("Nodes changing", "orange"),
        "one removed": ("Healthy", "green"),
        "foreign target down": ("Healthy", "green"),
        "down in a shared job": ("Mirror down", "red"),
    }.items(),
)
def test_health_names_the_most_serious_problem_of_the_present(show, cluster, expected, span):
    assert show(cluster, span).tile("Health") == expected


@pytest.mark.parametrize("span", SPANS)
@pytest.mark.parametrize("cluster", ["all down", "all vanished", "never installed"])
def test_nothing_looks_healthy_half_an_hour_after_all_mirrors_stopped(show, cluster, span):
    tiles = show(cluster, span).first_row()

    assert tiles["Nodes"] == ("0", "red")
    assert tiles["Health"] == ("No mirror reports", "red")
    assert tiles["Registries down"] == ("Unknown", "text")
    assert [title for title, (_, colour) in tiles.items() if colour == "green"] == []


@pytest.mark.parametrize(
    ("cluster", "title", "expected"),
    [
        ("outage", "Registries down", (2, "red")),
        ("partial outage", "Registries down", ("Warning", "orange")),
        ("paused", "Registries down", ("Unknown", "text")),
        ("faster", "Pull time from peers", (0.5, "green")),
        ("as fast", "Pull time from peers", (1.2, "text")),
        ("slower", "Pull time from peers", (2, "red")),
    ],
)
def test_registries_and_speed_are_red_only_in_trouble(show, cluster, title, expected):
    assert show(cluster).tile(title) == expected


@pytest.mark.parametrize(
    ("cluster", "ratio"), [("misses first", 32 / 41), ("new node", 32 / 41), ("only misses", 0)]
)
def test_the_hit_ratio_covers_the_whole_range(show, cluster, ratio):
    assert show(cluster).tile("Mirror hit ratio") == (pytest.approx(ratio, abs=0.01), "text")


@pytest.mark.parametrize(
    ("cluster", "span", "megabytes"),
    [
        ("new node", "1h", 150),
        ("new node", "5m", 28),
        ("new node", "30d", 150),
        ("new node restarted", "1h", 60),
        ("old node restarted", "1h", 30),
        ("pod replaced", "1h", 30),
        ("scraped late", "1h", 0),
    ],
)
def test_saved_traffic_is_that_of_the_range_even_before_a_first_scrape(show, cluster, span, megabytes):
    # Prometheus extrapolates an increase by up to one scrape interval at each end.
    assert show(cluster, span).latest("Registry traffic saved") == [pytest.approx(megabytes * MB, rel=0.02)]


@pytest.mark.parametrize("span", ["15m", "6h"])
def test_no_panel_draws_more_than_ten_of_200_nodes(show, span):
    grafana = show("large and busy", span)

    counts = {panel["title"]: len(grafana.lines(panel["title"])) for panel in panels()}

    assert max(counts.values()) == 10, counts


@pytest.mark.parametrize(
    "title", ["Memory by node", "Local health by node (0 is healthy)", "Event loop lag, p99"]
)
def test_the_nodes_that_are_drawn_are_the_worst_of_the_range(show, title):
    drawn = {legend for legend, _ in show("large and busy").lines(title)}

    assert drawn == {f"n{number}" for number in range(NOW - 9, NOW + 1)}


@pytest.mark.parametrize(
    ("cluster", "name", "expected"),
    [
        ("large and busy", "n123 state-dir", ("failing", "red")),
        ("warning", "n1 clock", ("warning", "orange")),
        ("one down", "n2 mirror", ("down", "red")),
        ("split", "n0 cluster", ("split", "red")),
        ("one restarting", "", ("None reported", "text")),
        ("idle", "", ("None reported", "text")),
    ],
)
def test_the_worst_problems_are_listed_with_their_nodes(show, cluster, name, expected):
    assert show(cluster).tiles("Problems now (the worst ten)")[name] == expected
