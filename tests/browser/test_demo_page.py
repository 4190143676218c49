"""The status page of the demo's nodes, which pull through a relay that can hold back the registry's bytes."""

import os
import random
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from browser.page import find_holders, pull_rows, rollout_titles
from browser.relay import Relay
from browser.webdriver import chromium
from lab.page import forwarded_page
from lab.process import wait_until
from spegel_gossip.cli.demo.cluster import Cluster
from spegel_gossip.cli.demo.image import make_image
from spegel_gossip.client.errors import NotThereError
from spegel_gossip.oci.reference import Reference, TagName

pytestmark = pytest.mark.matrix

SIZE = 6_000_000


class Demo:
    def __init__(self, cluster, relay, page):
        self.cluster, self.relay, self.page = cluster, relay, page
        self.nodes = list(cluster.nodes.values())

    def name(self, text):
        return Reference.parse(f"127.0.0.1:{self.relay.port}/{text}")

    def push(self, text):
        """Return the image's name and digest, once the registry serves it."""
        registry, name = self.cluster.registry, self.name(text)
        tag = TagName.make(str(registry.addresses.registry), name.repository, name.tag)
        image = trio.run(make_image, registry.layout, tag, SIZE, random.Random(text))
        wait_until(lambda: str(tag) in str(trio.run(registry.query, "/images")), what=f"the registry's {tag}")
        return name, str(image.manifest.digest)

    @contextmanager
    def pulling(self, name, nodes):
        """Hold back the larger layers until the block ends, and then wait for the pulls."""
        self.relay.bytes_before_pause = SIZE // 5
        self.relay.responses_may_continue.clear()
        with ThreadPoolExecutor(len(nodes)) as pool:
            pulls = [pool.submit(trio.run, node.pull, name) for node in nodes]
            try:
                yield
            finally:
                self.relay.responses_may_continue.set()
        for pull in pulls:
            pull.result()

    def titles(self, name):
        return [title for title in rollout_titles(self.page) if f"/{name.repository}" in title]

    def wait_for(self, id_, text):
        wait_until(lambda: text in self.page.text(id_), what=f"{text!r} in #{id_}")

    def wait_for_progress(self, name, nodes):
        def is_under_way():
            titles = self.titles(name)
            assert len(titles) <= 1
            rows = pull_rows(self.page, titles[0]) if titles else []
            return sum(" % of 6.0 MB" in row["progress"] for row in rows) == nodes

        wait_until(is_under_way, what=f"one roll-out with {nodes} sizes")

    def picture(self, name):
        if pictures := os.environ.get("PICTURES"):
            self.page.save(Path(pictures) / f"demo-{name}.png")


@pytest.fixture(scope="module")
def cluster():
    # The path of pytest's directory may be too long for the admin sockets.
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder), 4)
        try:
            cluster.start(cluster.registry)
            for node in cluster.nodes.values():
                cluster.start(node, [cluster.nodes["node-1"]])
            for node in (cluster.registry, *cluster.nodes.values()):
                wait_until(lambda one=node: trio.run(one.query, "/status"), what=node.name)
            yield cluster
        finally:
            cluster.kill_all()


@pytest.fixture(scope="module")
def demo(cluster):
    registry = cluster.registry.addresses.registry
    with (
        closing(Relay(registry.port, registry.host)) as relay,
        forwarded_page(cluster.nodes["node-1"].folder) as url,
        chromium() as page,
    ):
        page.emulate(width=1120)
        page.open(url)
        demo = Demo(cluster, relay, page)
        demo.wait_for("healthy", "4 of 4")
        yield demo


def test_four_nodes_that_pull_a_new_tag_have_one_roll_out(demo):
    name, _ = demo.push("herd:latest")

    with demo.pulling(name, demo.nodes):
        demo.wait_for_progress(name, 4)
        assert demo.titles(name) == [str(name)]

    demo.wait_for("rollouts", "4 of 4 nodes done")
    assert demo.titles(name) == [str(name)]


def test_a_missing_tag_has_no_roll_out_and_a_stopped_pull_is_no_holder(demo):
    (name, digest), node = demo.push("stopped:v1"), demo.nodes[1]
    with pytest.raises(NotThereError):
        trio.run(node.pull, replace(name, tag="typo"))
    find_holders(demo.page, digest[:19])
    demo.wait_for("found", "no listed image has")

    with demo.pulling(name, [node]):
        demo.wait_for_progress(name, 1)
        assert "typo" not in demo.page.text("rollouts")
        demo.wait_for("found", "No node has a complete copy.\n\nOnly a part is on 1 node.")
        demo.picture("stopped")

    demo.wait_for("found", f"{digest}\n\n{node.name}\n")
    wait_until(lambda: demo.titles(name) == [str(name)], what="the roll-out to get its tag")
    for printed in (digest[:19], digest[7:19]):
        demo.page.type("pattern", "no such image")
        demo.wait_for("images", "No image matches")
        demo.page.type("pattern", printed)
        demo.wait_for("images", str(name))
    demo.page.type("pattern", "")


def test_the_images_are_described_as_the_demos_clients_get_them_in_an_outage(demo):
    first, second, third, _ = demo.nodes
    (name, digest), (latest, _) = demo.push("outage:v1"), demo.push("outage:latest")
    for one in (name, latest):
        trio.run(first.pull, one)
    newer = trio.run(make_image, second.layout, name.tag_name, SIZE, random.Random(1)).manifest.digest

    def verdicts():
        return demo.page.run(
            "return [...document.querySelectorAll('#images .row')].map(row => "
            "[row.querySelector('small').innerText.split(' · ').slice(3), row.querySelector('b').innerText])"
        )

    demo.page.type("pattern", "outage")
    instead = f"for this tag, the cluster serves {digest[:19]} instead"
    expected = [[[], "covered"], [[], "no cover"], [[instead], "covered"]]
    wait_until(lambda: sorted(verdicts()) == expected, what="the three images")
    assert f"{str(newer)[:19]} · linux/amd64 · {instead}" in demo.page.text("images")
    assert "`" not in demo.page.run("return document.body.innerText")
    demo.picture("images")

    trio.run(demo.cluster.stop, demo.cluster.registry, signal.SIGKILL)
    trio.run(third.pull, name)

    assert digest in (third.layout / "index.json").read_text()
