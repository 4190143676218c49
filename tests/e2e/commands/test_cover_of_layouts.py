"""In the demo's cluster, `images` tells what `spegel-gossip pull` would get in an outage."""

import json
import random
import signal
import tempfile
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from lab.page import read_page
from lab.process import wait_until
from spegel_gossip.cli.demo.cluster import Cluster
from spegel_gossip.cli.demo.image import make_image
from spegel_gossip.oci.reference import Reference, TagName


@pytest.fixture
def cluster():
    # The path of pytest's directory may be too long for the admin sockets.
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder), 2)
        try:
            yield cluster
        finally:
            cluster.kill_all()


def resolves(node, image, agent):
    path = f"/v2/{image.repository}/manifests/{image.tag}?ns={image.registry}"
    with closing(HTTPConnection(str(node.addresses.registry), timeout=30)) as connection:
        connection.request("HEAD", path, headers={"User-Agent": agent})
        return connection.getresponse().status == 200


def test_a_registry_that_no_probe_has_reached_leaves_the_clients_their_cover_and_gets_no_all_clear(cluster):
    registry, (holder, other) = cluster.registry, cluster.nodes.values()
    registry.folder.mkdir()
    names = [TagName.make(str(registry.addresses.registry), "team/app", tag) for tag in ("latest", "v1")]
    for name in names:
        trio.run(make_image, registry.layout, name, 100_000, random.Random(name.tag))
    latest, v1 = (Reference.parse(str(name)) for name in names)
    for node in (registry, holder, other):
        cluster.start(
            node,
            [] if node is registry else [holder],
            flags=[] if node is registry else ["--tag-policy=:latest$=fresh:1ms"],
        )
    for node in (registry, holder, other):
        wait_until(lambda n=node: trio.run(n.query, "/status"), what=node.name)
    for image in (latest, v1):
        wait_until(lambda one=image: resolves(registry, one, "curl/8"), what="the registry's image")
        trio.run(holder.pull, image)

    def causes():
        return [row["cause"] for row in trio.run(other.query, "/cluster/images")["images"]]

    wait_until(lambda: causes() == ["layout-tag", ""], what="the list", logs=[other.log])
    trio.run(cluster.stop, registry, signal.SIGKILL)

    agents = "curl/8", "containerd/v2.1.4"
    outcomes = [[resolves(other, image, agent) for agent in agents] for image in (latest, v1)]
    assert outcomes == [[False, False], [True, False]]
    overview = json.loads(read_page(other.folder, "/api/cluster.json")[1])
    assert (overview["registries_failing"], overview["probe_age_s"]) == ({v1.registry: 1}, None)
