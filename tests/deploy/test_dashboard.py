"""Every panel's values in a real Prometheus, which also holds foreign targets and another cluster.

The samples are a minute apart, as the chart scrapes them, and the data source has Grafana's default interval.
"""

import pytest

from deploy.grafana import Grafana, panels, top_level
from deploy.prometheus import prometheus_with

PIXELS_PER_ROW, LINE_HEIGHT = 30, 1.2
END = 6970
"""The time of the queries. It lies between two samples, so that a window of a minute holds only one."""


def histogram(name, labels=""):
    """Return buckets whose observations all lie between 2 and 6."""
    return {(f"{name}_bucket", f'{labels}le="{le}",'): rate for le, rate in {2: 0, 6: 1, "+Inf": 1}.items()}


PULLS = 'source="peers",size="1GB+",'
MIRROR = {
    ("build_info", ""): 1,
    ("members", 'state="alive",'): 3,
    ("members", 'state="dead",'): 1,
    ("check", 'check="members",'): 1,
    ("check", 'check="clock",'): 2,
    ("check", 'check="node",'): 0,
    ("registry_down", 'registry="docker.io",'): 1,
    ("peer_pull_time_ratio", 'size="1GB+",'): 0.5,
    ("uncovered_images", 'reason="no-login",policy="login",'): 2,
    ("uncovered_images", 'reason="incomplete",policy="login",'): 3,
    ("uncovered_images", 'reason="incomplete",policy="public",'): 4,
    ("hosts_blocked", ""): 2,
    ("transfer_in_flight", 'direction="in",'): 4,
    ("swim_local_health", ""): 5,
    ("directory_records", 'kind="tag",'): 6,
    ("kept_layer_bytes", ""): 70,
    ("spare_bytes", ""): 80,
    ("registry_requests_total", 'kind="blob",outcome="peer",'): 3,
    ("registry_requests_total", 'kind="blob",outcome="miss",'): 1,
    ("registry_requests_total", 'kind="blob",outcome="yielded",'): 2,
    ("registry_requests_total", 'kind="manifest",outcome="miss",'): 4,
    ("registry_sent_bytes_total", 'outcome="peer",'): 7,
    ("registry_fallbacks_total", 'reason="outage",'): 8,
    ("lookups_total", 'outcome="found",'): 9,
    ("transfer_source_switches_total", 'reason="slow",'): 11,
    ("wire_datagrams_dropped_total", 'reason="internal",'): 12,
    ("transfer_arrived_bytes_total", 'origin="upstream",'): 1,
    ("transfer_arrived_bytes_total", 'origin="complete",'): 10,
    ("transfer_arrived_bytes_total", 'origin="partial",'): 100,
    ("cross_zone_bytes_total", ""): 5,
    ("pull_bytes_total", PULLS): 100,
    ("pull_duration_seconds_sum", PULLS): 4,
    **histogram("pull_duration_seconds", PULLS),
    **histogram("registry_first_byte_seconds"),
    ("loop_lateness_seconds_sum", ""): 4,
    **histogram("loop_lateness_seconds"),
}
"""Each mirror's series, with a gauge's value or a counter's increase per second."""

EXPECTED = {
    "Health": [3],
    "Nodes": [3],
    "Registries down": [1],
    "Pull time from peers": [0.5],
    "Mirror hit ratio": [0.75],
    "Registry traffic saved": [3 * 110 * 3600],
    "Cross-zone traffic": [3 * 5 * 3600],
    "Skipped hosts.toml files": [6],
    "Pull duration by main source and size": [4],
    "Pull rate by main source and size": [25],
    "Canary: pull duration with and without the mirror": [3, 30],
    "Problems now (the worst ten)": [2, 2, 2],
    "Nodes by problem": [3, 3],
    "Nodes that find a registry down": [3],
    "Images in use without outage cover": [2, 7],
    "containerd requests by outcome": [3, 6, 9, 12],
    "Bytes served to containerd": [21],
    "Time to first byte": [4, 5.96],
    "Lookups": [27],
    "Active transfers": [12],
    "Mid-transfer failovers": [33],
    "Members": [1, 3, 3, 3],
    "Local health by node (0 is healthy)": [5, 5, 5],
    "Directory records": [18],
    "Datagrams dropped": [36],
    "Memory by node": [50, 50, 50],
    "Event loop lag, p99": [5.96, 5.96, 5.96],
    "Pulled bytes by source": [3, 30, 300],
    "Names resolved without the registry": [24],
    "Disk used by the mirror": [70, 80],
}


def samples(cluster, *, mirrors, job, offset=0):
    """Yield the OpenMetrics lines of six kubelets and some mirrors. `offset` changes their values."""
    process = {("up", ""): 1, ("process_resident_memory_bytes", ""): 50}
    mirror = {(f"spegel_gossip_{name}", labels): value for (name, labels), value in MIRROR.items()}
    targets = [(job, node, 21502, mirror) for node in range(mirrors)]
    for node in range(6):
        pulls = {"sum": 3 if node < mirrors else 30, "count": 1}
        series = {(f"kubelet_image_pull_duration_seconds_{end}", ""): value for end, value in pulls.items()}
        targets.append(("nodes", node, 10250, series))
    for target_job, node, port, series in targets:
        target = f'job="{target_job}",node="n{node}",instance="n{node}:{port}"'
        target += f',cluster="{cluster}"' if cluster else ""
        for (name, labels), value in (process | series).items():
            is_counter = name.endswith(("_total", "_sum", "_count", "_bucket"))
            for at in range(0, END + 1, 60):
                yield f"{name}{{{labels}{target}}} {(value + offset) * (at if is_counter else 1)} {at}\n"


@pytest.mark.parametrize("job", ["spegel-gossip", "nodes"], ids=["own job", "shared job"])
@pytest.mark.parametrize("cluster", ["", "east"], ids=["one cluster", "two clusters"])
def test_each_panel_shows_only_the_mirrors_of_one_cluster(promtool, tmp_path, cluster, job):
    lines = list(samples(cluster, mirrors=3, job=job))
    if cluster:
        lines += samples("west", mirrors=5, job=job, offset=1)

    with prometheus_with(lines, promtool, tmp_path) as prometheus:
        grafana = Grafana(prometheus, END)
        assert {panel["title"]: grafana.latest(panel["title"]) for panel in panels()} == EXPECTED
        if cluster:
            other = Grafana(prometheus, END, cluster="west")
            assert (other.latest("Nodes"), other.latest("Members")) == ([5], [2, 4, 4, 5])


def test_each_panel_and_row_has_an_id_of_its_own():
    everything = [*panels(), *(one for one in top_level() if one["type"] == "row")]

    assert len({one["id"] for one in everything}) == len(everything)


def test_each_of_ten_problems_has_a_row_with_a_fixed_text_size():
    """Grafana otherwise puts the problems side by side, and shrinks a long node name until it fits."""
    (panel,) = (one for one in panels() if one["title"].startswith("Problems now"))
    sizes = panel["options"]["text"]

    assert panel["options"]["orientation"] == "horizontal"
    assert sizes["titleSize"] == sizes["valueSize"] >= 12
    assert 10 * sizes["titleSize"] * LINE_HEIGHT <= panel["gridPos"]["h"] * PIXELS_PER_ROW


def test_the_panels_about_internals_are_in_collapsed_rows():
    hidden = {panel["title"] for row in top_level() if row.get("collapsed") for panel in row["panels"]}

    assert hidden >= {"Lookups", "Directory records", "Datagrams dropped", "Event loop lag, p99"}
