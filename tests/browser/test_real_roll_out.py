"""The status page of real containerds, against the registry's log and the nodes' network interfaces.

`scripts/make pictures` saves the manual's screenshot from this roll-out.
"""

import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from browser.page import pull_rows, rollout_titles
from browser.relay import Relay
from browser.webdriver import chromium
from lab import images, kubelet
from lab.absent import not_run
from lab.cluster import Lab, missing_for_lab
from lab.containerd import OLDEST
from lab.front import Front
from lab.images import MIB
from lab.page import forwarded_page
from lab.process import wait_until

ZONES = ("zone-a", "zone-a", "zone-a", "zone-b", "zone-b")
PICTURE = os.environ.get("STATUS_PICTURE")


@pytest.fixture
def lab():
    """Five nodes. The last keeps `shop/web` warm."""
    if reason := missing_for_lab():
        not_run(reason)
    with Lab(nodes=len(ZONES), containerd=OLDEST) as lab:
        lab.write_hosts(lab.nodes, lists_mirror=False)
        kubelet.enable_cri(lab.nodes)
        for number, (node, zone) in enumerate(zip(lab.nodes, ZONES, strict=True), start=1):
            node.name = f"node-{number}"
            warm = ["--warm=shop/web", "--min-free-space=1MiB"] if node is lab.nodes[-1] else []
            node.start(
                f"--zone={zone}",
                "--no-bypass-slow-peers",
                *warm,
                seeds=[one.address for one in lab.nodes if one is not node],
            )
        for node in lab.nodes:
            node.wait_ready()
            node.wait_members(*(one.name for one in lab.nodes))
            node.wait_settled()
        yield lab


@pytest.fixture
def relay(lab):
    node = lab.nodes[-1]
    with (
        node.namespace.entered(),
        forwarded_page(node.directory / "state") as url,
        closing(Relay(urlsplit(url).port)) as relay,
    ):
        yield relay


@pytest.fixture
def page(relay):
    with chromium() as browser:
        browser.emulate(width=1120)
        browser.open(f"http://127.0.0.1:{relay.port}/")
        yield browser


def wait_for(page, id_, text):
    """The page's text is compared without the durations and the ages of roll-outs, which vary."""
    varying = r"(?<=done) in [\d.]+ s|sha256:.* ago\n"
    wait_until(lambda: text in re.sub(varying, "", page.text(id_)), what=f"{text!r} in #{id_}")


def size_of(image):
    return sum(blob.size for blob in image.blobs)


def megabytes(count):
    return f"{count / 1e6:.1f} MB"


def rollout_of(lab, reference):
    return next(one for one in lab.nodes[-1].admin("/cluster")["rollouts"] if one["image"] == reference)


def pull_until_timed(node, reference):
    """Wait for the mirror to see the pull end, because pulls that overlap are not compared."""
    metric = "spegel_gossip_pull_bytes_total"
    before = node.metrics()[metric]
    assert kubelet.pull(node, reference).image_id
    wait_until(lambda: node.metrics()[metric] > before, what="the pull to be timed")


def warm_a_node(lab, page):
    """Pull three releases in zone-a. The last node warms each, across zones, before it pulls it."""
    first, second, *_, last = lab.nodes
    crossed = 0
    for number in (5, 6, 7):
        image = images.image(5510 + number, [3 * MIB])
        reference = lab.registry.push(image, "shop/web", f"v{number}")
        for node in (first, second):
            pull_until_timed(node, reference)
            last.wait_holders(reference, node.name)
        wait_for(page, "rollouts", f"{reference}\n2 of 3 nodes done, 1 warm")
        assert kubelet.pull(last, reference).image_id
        wait_for(page, "rollouts", f"{reference}\n3 of 3 nodes done")
        assert pull_rows(page, reference)[-1]["note"].startswith("was warm: node-")
        crossed += size_of(image)
    wait_for(page, "crossed", megabytes(crossed))
    wait_for(page, "saved", megabytes(2 * crossed))
    wait_for(page, "speed", "on average (3 pulls)")
    assert "MB/s (3 pairs of pulls)" in page.text("speed")
    assert last.metrics()["spegel_gossip_pull_bytes_total"] == crossed


def save_picture(page):
    """Show the two latest roll-outs in full, and end the picture below the card of the roll-outs."""
    page.run('[...document.querySelectorAll(".rollout details")].slice(2).forEach(one => one.open = false)')
    page.save(Path(PICTURE), above="section:has(#rollouts) + section")


def roll_out(lab, page, reference):
    """Pull an image on all nodes, and keep the registry slow until the page has shown their progress."""
    least = 50 if PICTURE else 1

    def is_under_way():
        rows = pull_rows(page, reference)
        return len(rows) == len(ZONES) and all(least <= row["filled"] < 100 for row in rows)

    lab.registry.namespace.limit_bandwidth(8)
    with ThreadPoolExecutor(len(ZONES)) as pool:
        pulls = [pool.submit(kubelet.pull, node, reference) for node in lab.nodes]
        wait_until(is_under_way, what="a row with progress for each node")
        assert [row["label"] for row in pull_rows(page, reference)] == [node.name for node in lab.nodes]
        if PICTURE:
            save_picture(page)
        lab.registry.namespace.lift_bandwidth_limit()
    assert all(pull.result().image_id for pull in pulls)
    wait_for(page, "rollouts", "5 of 5 nodes done")
    assert page.run('return document.querySelector(".rollout details").open'), "it collapsed as it finished"


def pull_several_tags(lab, page):
    """One node pulls a tag that does not exist, and then two tags at once, whose last layers wait."""
    node, resumed = lab.nodes[0], threading.Event()
    pushed = {f"v{size}": images.image(5530 + size, [MIB, size * MIB]) for size in (2, 3)}
    names = [lab.registry.push(image, "shop/jobs", tag) for tag, image in pushed.items()]

    def stall(request):
        if request.path.rpartition("/")[2] in {image.blobs[-1].digest for image in pushed.values()}:
            resumed.wait()

    def shown():
        titles = [title for title in rollout_titles(page) if "shop/jobs" in title]
        return {title: row["progress"] for title in titles for row in pull_rows(page, title)}

    def has_progress():
        progress = sorted(re.match(r"\d+ % of \S+ MB|", one)[0] for one in shown().values())
        return progress == ["25 % of 4.2 MB", "33 % of 3.1 MB"]

    assert not kubelet.pull(node, names[0].replace(":v2", ":typo")).image_id
    with closing(Front(lab.registry)) as front, front.intercepting(stall), ExitStack() as stack:
        stack.callback(resumed.set)
        pulls = [stack.enter_context(kubelet.pulling(node, name)) for name in names]
        wait_until(has_progress, what="two roll-outs with their sizes and bytes")
        resumed.set()
        assert all(kubelet.outcome_of(pull).image_id for pull in pulls)
    wait_until(lambda: sorted(shown()) == names, what="both roll-outs to get their tags")


def test_the_page_shows_what_happened_on_the_wire(lab, relay, page):
    wait_for(page, "speed", "Speed is unknown")
    lab.registry.namespace.limit_bandwidth(100)
    warm_a_node(lab, page)
    image = images.image(5520, [16 * MIB, 10 * MIB, 6 * MIB])
    reference = lab.registry.push(image, "shop/api", "v2")
    before = {node.name: node.namespace.bytes_sent() for node in lab.nodes}

    roll_out(lab, page, reference)

    from_registry = lab.registry.blob_bytes(image)
    from_peers = len(ZONES) * size_of(image) - from_registry
    totals = f"done · {megabytes(from_registry)} from the registry, {megabytes(from_peers)} from peers"
    wait_for(page, "rollouts", totals)
    assert "5 of 5 nodes done in " in page.text("rollouts")
    assert [round(row["filled"]) for row in pull_rows(page, reference)] == [100] * len(ZONES)
    rows = {row["name"]: row for row in rollout_of(lab, reference)["tree"]}
    assert sum(rows[node.name]["sent"] for node in lab.nodes) == from_peers
    for node in lab.nodes:
        # The interface also counts headers, gossip and pieces that arrived twice.
        assert rows[node.name]["sent"] <= node.namespace.bytes_sent() - before[node.name], node.name

    pull_several_tags(lab, page)

    victim = max(
        lab.nodes[:-1],
        key=lambda node: sum(one["received"] for one in rows[node.name]["links"] if not one["source"]),
    )
    victim.kill()
    wait_until(
        lambda: f"{victim.name} gone" in [row["label"] for row in pull_rows(page, reference)], what="its row"
    )
    wait_for(page, "problems", f"{victim.name} stopped responding (seen by 4 nodes)")
    assert totals.removeprefix("done") in page.text("rollouts")
    assert page.text("rows").count("problems: ") == 1
    assert (page.text("healthy"), page.text("ready")) == ("4 of 5", "ready")
    assert page.text("down") == "none seen"
    if pictures := os.environ.get("PICTURES"):
        page.save(Path(pictures) / "after-a-roll-out.png")
    assert page.console_messages() == []

    relay.streams_may_open.clear()
    relay.cut()
    wait_for(page, "ready", "reconnecting")
    relay.stream_delay = 1.5
    relay.streams_may_open.set()
    wait_for(page, "ready", "ready")
