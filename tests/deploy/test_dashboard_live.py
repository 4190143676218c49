"""The dashboard's first row, while a real Prometheus scrapes real mirrors through a series of events.

A second stands for a minute: Prometheus scrapes every second, and the queries' windows shrink to match.
"""

import json
import random
import signal
import tempfile
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from deploy.grafana import Grafana
from deploy.prometheus import running_prometheus
from lab.page import read_page
from lab.process import wait_until
from lab.urls import read_url
from spegel_gossip.cli.demo.cluster import Cluster
from spegel_gossip.cli.demo.image import make_image
from spegel_gossip.oci.reference import Reference, TagName

SPEED = 60
IMAGE_BYTES = 4_000_000
UNFORESEEN = ("spegel_gossip_transfer_zone_bytes", "spegel_gossip_wire_")
"""The counters whose series may begin with their first event."""


def get(node, path):
    return read_url(f"http://{node.addresses.status}{path}").decode()


class Scene:
    def __init__(self, cluster, prometheus, targets):
        self.cluster, self.prometheus, self._targets = cluster, prometheus, targets
        self.logs = [node.folder.with_suffix(".log") for node in cluster.nodes.values()]

    def start(self, nodes, *, seeds, members):
        """Start some mirrors, and wait until each is ready and sees `members` members."""
        for node in nodes:
            # The default policy covers an outage only for images that are known to be public.
            self.cluster.start(node, seeds, flags=["--resolve-policy=.*=fallback"])

        def have_joined():
            with suppress(OSError):
                line = f'spegel_gossip_members{{state="alive"}} {members}.0'
                return all(get(node, "/readyz") and line in get(node, "/metrics") for node in nodes)
            return False

        wait_until(have_joined, what="the mirrors to join", logs=self.logs)

    def stop(self, nodes):
        for node in nodes:
            trio.run(self.cluster.stop, node, signal.SIGKILL)

    def scrape(self, nodes, *, pod="first"):
        groups = [
            {"targets": [str(node.addresses.status)], "labels": {"node": node.name, "pod": pod}}
            for node in nodes
        ]
        draft = self._targets.with_suffix(".new")
        draft.write_text(json.dumps(groups))
        draft.replace(self._targets)

    def grafana(self, span="6h"):
        return Grafana(self.prometheus, round(time.time(), 3), span=span, speed=SPEED)

    def expect(self, situation, tiles):
        """Wait until the first row shows what `tiles()` returns, because scrapes lag behind events."""
        seen = {}

        def matches():
            seen.update(shown=self.grafana().first_row(), expected=tiles())
            return seen["shown"] == seen["expected"]

        with suppress(TimeoutError):
            wait_until(matches, what=situation)
        assert seen["shown"] == seen["expected"], situation


@pytest.fixture
def scene(promtool, tmp_path):
    targets = tmp_path / "targets.json"
    job = {
        "job_name": "spegel-gossip",
        "scrape_interval": f"{60 // SPEED}s",
        "file_sd_configs": [{"files": [str(targets)]}],
        # On a busy machine, this check rightly warns that a mirror has stalled.
        "metric_relabel_configs": [{"source_labels": ["check"], "regex": "node", "action": "drop"}],
    }
    # The path of pytest's directory may be too long for the admin sockets.
    with (
        tempfile.TemporaryDirectory() as folder,
        running_prometheus(tmp_path, {"scrape_configs": [job]}) as server,
    ):
        cluster = Cluster(Path(folder), 4)
        try:
            yield Scene(cluster, server, targets)
        finally:
            cluster.kill_all()


def publish(registry, tag):
    name = TagName.make(str(registry.addresses.registry), "team/app", tag)
    registry.folder.mkdir(exist_ok=True)
    trio.run(make_image, registry.layout, name, IMAGE_BYTES, random.Random(tag))
    return Reference.parse(str(name))


def pull(nodes, image):
    async def all_at_once():
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.pull, image)

    trio.run(all_at_once)


def resolves(node, image):
    """Ask a mirror for a tag as containerd does, because other clients cause no probe of the registry."""
    path = f"/v2/{image.repository}/manifests/{image.tag}?ns={image.registry}"
    with closing(HTTPConnection(str(node.addresses.registry), timeout=30)) as connection:
        connection.request("HEAD", path, headers={"User-Agent": "containerd/v2.1.4"})
        return connection.getresponse().status == 200


def overview(node):
    return json.loads(read_page(node.folder, "/api/cluster.json")[1])


def counters(nodes):
    families = (family for node in nodes for family in text_string_to_metric_families(get(node, "/metrics")))
    return [sample for family in families if family.type == "counter" for sample in family.samples]


def series_of(sample):
    return sample.name, *sample.labels.values()


def totals(nodes):
    """Return the tiles that sum the range, from the status page and the mirrors' own counts."""
    requests = [
        one
        for one in counters(nodes)
        if one.name == "spegel_gossip_registry_requests_total"
        if (one.labels["kind"], one.labels["method"]) == ("blob", "GET")
        and one.labels["outcome"] != "yielded"
    ]
    hits = sum(one.value for one in requests if one.labels["outcome"] in {"local", "peer"})
    return {
        "Registry traffic saved": (overview(nodes[0])["peers"], "text"),
        "Mirror hit ratio": (round(hits / sum(one.value for one in requests), 3), "text"),
    }


IDLE = {
    "Health": ("Healthy", "green"),
    "Nodes": (3, "text"),
    "Registries down": ("None seen", "text"),
    "Registry traffic saved": (0, "text"),
    "Cross-zone traffic": (0, "text"),
    "Mirror hit ratio": ("No requests", "text"),
    "Pull time from peers": ("Not measured", "text"),
}
STOPPED = {
    "Health": ("No mirror reports", "red"),
    "Nodes": ("0", "red"),
    "Registries down": ("Unknown", "text"),
}


@pytest.mark.timeout(600)
def test_the_first_row_follows_a_herd_a_new_node_an_outage_and_a_stop(scene):
    registry = scene.cluster.registry
    *herd, newcomer = everyone = list(scene.cluster.nodes.values())
    first, second = publish(registry, "v1"), publish(registry, "v2")
    scene.cluster.start(registry)
    scene.scrape(herd)
    scene.start(herd, seeds=herd, members=3)
    scene.expect("an idle cluster", lambda: IDLE)
    from_the_start = set(map(series_of, counters(herd)))

    wait_until(lambda: trio.run(registry.query, "/status"), what="the registry")
    pull(herd, first)
    scene.expect("a herd", lambda: IDLE | totals(herd))
    # These panels stay empty if a series begins with its first request.
    for title, legend in [
        ("containerd requests by outcome", "blob peer"),
        ("Time to first byte", "p50 peer"),
    ]:
        assert any(value > 0 for value in dict(scene.grafana("30d").lines(title))[legend].values()), title

    scene.start([newcomer], seeds=herd, members=4)
    pull([newcomer], first)
    scene.scrape(everyone)
    four = IDLE | {"Nodes": (4, "text")}
    scene.expect("a new node that pulled before its first scrape", lambda: four | totals(everyone))

    pull([newcomer], second)
    assert not resolves(herd[0], second), "the registry is up"
    wait_until(lambda: overview(herd[0])["probe_age_s"] is not None, what="a probe", logs=scene.logs)
    scene.stop([registry])
    wait_until(lambda: resolves(herd[0], second), what="the cluster to resolve a tag", logs=scene.logs)
    pull(herd[:1], second)
    outage = four | {"Health": ("Warnings", "orange"), "Registries down": (1, "red")}
    scene.expect("an outage", lambda: outage | totals(everyone))
    outage |= totals(everyone)
    assert outage["Registry traffic saved"][0] > 3 * IMAGE_BYTES
    counted = {
        series_of(one) for one in counters(everyone) if one.value and not one.name.startswith(UNFORESEEN)
    }
    assert counted <= from_the_start

    scene.stop([newcomer])
    scene.expect(
        "one stopped mirror", lambda: outage | {"Health": ("Mirror down", "red"), "Nodes": (3, "text")}
    )

    scene.stop(herd)
    scene.expect("all mirrors stopped", lambda: outage | STOPPED)

    scene.scrape([])
    wait_until(lambda: not scene.prometheus.values("up"), what="the targets to vanish")
    scene.expect("all pods deleted", lambda: outage | STOPPED)

    for node in herd[:2]:
        (node.folder / "members.json").unlink(missing_ok=True)
    scene.scrape(herd[:2], pod="second")
    scene.start(herd[:2], seeds=[], members=1)
    split = {
        "Health": ("Cluster split", "red"),
        "Nodes": (2, "text"),
        "Registries down": ("None seen", "text"),
    }
    scene.expect("two new pods that do not find each other", lambda: outage | split)
