"""Warmers that exchange their latest images, with a fake store and network."""

import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from lab import images
from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store, parse_image_patterns, parse_labelled_patterns
from spegel_gossip.errors import ConfigError, DecodeError
from spegel_gossip.interfaces.content import ContentStoreError, ImageChanged
from spegel_gossip.interfaces.spares import Image, ImageDates, LocalImage
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.replication.spares.room import Room
from spegel_gossip.replication.warming.latest import LATEST_PATH, MAX_CALLS, SYNC_INTERVAL, LatestImages
from spegel_gossip.replication.warming.warmer import CONFIRM_TIMEOUT, RETRY_INTERVAL, Warmer

COPY_SECONDS = 3


class WarmingNode:
    """One node's store and view of the directory."""

    obstacle, is_waiting_for_pull = None, False

    def __init__(
        self, cluster, name, *, platform="linux/amd64", updates=False, only=(), warm=(), on=(), skew=0
    ):
        self.cluster, self.images, self.copies, self.is_broken, self.paused = cluster, {}, [], False, False
        self.name, self.platform, self.stored_at, self.scope = name, platform, {}, trio.CancelScope()
        self.pulling = set()
        self.clock = lambda: 1e9 + skew + trio.current_time()
        self.config = NodeConfig(
            plaintext=True,
            warm_updates=updates,
            warm_updates_matches=parse_image_patterns(only),
            warm=parse_image_patterns(warm),
            warm_on=parse_labelled_patterns(on),
        )
        cluster.nodes[name] = self
        self.restart()

    def restart(self):
        """Start the mirror again. Only the store survives."""
        self.scope.cancel()
        self.scope = trio.CancelScope()
        self.latest = LatestImages(
            store=self,
            facts=SimpleNamespace(publish=self.cluster.facts.__setitem__, lookup=self.lookup),
            platform=self.platform,
            is_shared=lambda image: "filtered" not in image.repository,
            wall_clock=self.clock,
            rng=random.Random(self.name),
            peers=lambda: self.cluster.nodes.keys() - {self.name},
            holders=self.holders,
            call=partial(self.cluster.call, sender=self.name),
            on_heard=lambda report: self.config.warms_images and self.warmer.hear(report),
        )
        self.room = Room(self)
        self.warmer = Warmer(
            store=self,
            room=self.room,
            latest=self.latest,
            is_paused=lambda: self.paused,
            is_pulling=lambda image: image.manifest in self.pulling,
            is_wanted=self.config.warms,
            unmatched=self.config.unmatched_warm_patterns,
            labels=None if self.config.warm_on else {},
        )
        self.cluster.nursery.start_soon(self.run, self.scope)

    async def run(self, scope):
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.latest.run_announcer)
                if self.config.warms_images:
                    nursery.start_soon(self.warmer.run)

    def doctor(self):
        return "\n".join(
            f"{finding.level} {finding.summary}{finding.remedy}" for finding in self.warmer.findings()
        )

    def image(self, name, build=""):
        artifact = images.image(name + build)
        manifest, *parts = (
            Descriptor(Digest.parse(blob.digest), blob.size, blob.media_type)
            for blob in (artifact.root, *artifact.blobs)
        )
        return Image(
            name=Reference.parse(f"r.example/{name}"),
            manifests=(manifest,),
            parts=tuple(parts),
            updated_at=self.clock(),
        )

    async def begin(self, name, *, guess=None, wait=2 * COPY_SECONDS):
        """Begin a pull, which the mirror may take for that of another name."""
        await trio.sleep(0.01)
        image = self.image(name)
        await self.latest.announce_begun(replace(image, name=self.image(guess or name).name))
        await trio.sleep(wait)
        return image

    async def pull(self, name, *, build="", wait=2 * COPY_SECONDS):
        await trio.sleep(0.01)
        image = self.image(name, build)
        manifest = image.manifest
        self.stored_at.setdefault(manifest, self.clock())
        for local in [one for one in self.images.values() if one.is_used and one.image.name == image.name]:
            await self.remove(local.image)
        self.images[image.key] = LocalImage(image=image, is_complete=True, is_spare=False, is_used=True)
        await self.latest.on_content(ImageChanged(image.name, manifest.digest, image.updated_at))
        await trio.sleep(wait)
        return image

    def warm(self):
        return sorted(str(image.name).removeprefix("r.example/") for image in self.warmer.warm_images())

    async def lookup(self, key):
        return self.cluster.facts.get(key)

    async def holders(self, digest):
        others = (node for node in self.cluster.nodes.values() if node is not self)
        return [
            node.name
            for node in others
            if any(local.image.manifest.digest == digest for local in node.images.values())
        ]

    async def refresh(self):
        pass

    async def dates(self, image):
        return ImageDates(built_at=0, stored_at=self.stored_at.setdefault(image.manifest, self.clock()))

    def fits(self, images, priority):
        return True

    def rank(self, image, priority):
        pass

    async def remove(self, image):
        del self.images[image.key]

    async def with_layers(self, image):
        return image

    async def add(self, image, priority, confirm):
        self.copies.append(image.name.tag)
        await trio.sleep(COPY_SECONDS)
        if self.is_broken:
            raise ContentStoreError("broken")
        image = await confirm() if confirm else image
        self.images[image.key] = LocalImage(image=image, is_complete=True, is_spare=True, is_used=False)
        return image


class Cluster:
    def __init__(self, nursery):
        self.nursery, self.nodes, self.facts = nursery, {}, {}
        self.requests, self.loses_announcements = [], False

    def add(self, **settings):
        return WarmingNode(self, f"n{len(self.nodes)}", **settings)

    async def call(self, peer, path, body, sender=""):
        responses = []

        async def respond(status, body=b"", sealed=False):
            responses.append(body)

        self.requests.append(method := "GET" if body is None else "POST")
        await trio.sleep(0.001)
        if method == "POST" and self.loses_announcements:
            return None
        request = SimpleNamespace(method=method, body=body, sender=sender)
        latest = self.nodes[peer].latest
        await (latest.serve if path == LATEST_PATH else latest.serve_begun)(
            request, SimpleNamespace(respond=respond)
        )
        return responses[0]


@pytest.fixture
async def cluster(nursery):
    return Cluster(nursery)


async def test_an_update_reaches_only_nodes_of_its_platform_that_use_or_select_its_repository(
    cluster, autojump_clock
):
    puller, user, other = cluster.add(), cluster.add(updates=True), cluster.add(updates=True)
    foreign, selecting = cluster.add(updates=True, platform="linux/arm64"), cluster.add(warm=["app$", "filt"])
    for node in (user, foreign):
        await node.pull("app:v1")

    for name in ("app:v2", "application:v1", "filtered:v1"):
        await puller.pull(name)

    assert [node.warm() for node in (user, other, foreign, selecting)] == [["app:v2"], [], [], ["app:v2"]]


async def test_only_the_first_pull_of_an_image_is_announced_and_only_if_some_node_warms(
    cluster, autojump_clock
):
    nodes = [cluster.add() for _ in range(5)]
    await nodes[0].pull("app:v1")
    assert cluster.requests == []

    cluster.add(warm=["."])
    for node in nodes:
        await node.pull("app:v2")

    assert cluster.requests.count("POST") == 5


@pytest.mark.parametrize("newcomers", [1, 3])
async def test_an_image_that_others_already_hold_is_not_announced(cluster, autojump_clock, newcomers):
    nodes = [cluster.add(updates=True) for _ in range(6)]
    for node in nodes:
        await node.pull("app:v1")
    for node in nodes:
        node.restart()
    cluster.requests.clear()

    async with trio.open_nursery() as nursery:
        for _ in range(newcomers):
            nursery.start_soon(cluster.add().pull, "app:v1")

    assert "POST" not in cluster.requests


async def test_an_image_that_several_nodes_pull_at_once_is_announced(cluster, autojump_clock):
    pullers, node = [cluster.add(skew=100 * number) for number in range(8)], cluster.add(warm=["."])
    await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for puller in pullers:
            nursery.start_soon(puller.pull, "app:v1")

    assert node.warm() == ["app:v1"]


async def test_a_rollback_is_announced_although_a_node_has_kept_that_version(cluster, autojump_clock):
    idle, puller, _ = cluster.add(), cluster.add(), cluster.add(warm=["other"])
    await idle.pull("app:stable", build="old")
    await puller.pull("app:stable", build="new")
    puller.restart()
    (held,) = (local.image for local in puller.images.values())
    await puller.latest.on_content(ImageChanged(held.name, held.root.digest, held.updated_at))
    cluster.requests.clear()

    await puller.pull("app:stable", build="old")

    assert cluster.requests.count("POST") == 2


async def test_a_starting_node_asks_a_bounded_number_of_members_and_then_settles(cluster, autojump_clock):
    for node in [cluster.add() for _ in range(2 * MAX_CALLS)]:
        await node.pull("app:v1", wait=0)
    new = cluster.add(warm=["."])

    while not new.warmer.is_settled:  # noqa: ASYNC110 - polls as `untaint` does
        await trio.sleep(0.0005 if trio.current_time() < 1 else 0.1)

    assert new.warm() == ["app:v1"]
    assert cluster.requests.count("GET") == MAX_CALLS


async def test_a_lost_announcement_is_repaired(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    cluster.loses_announcements = True
    await trio.sleep(1)

    await puller.pull("app:v1", wait=2 * SYNC_INTERVAL)

    assert node.warm() == ["app:v1"]


async def test_frequent_builds_keep_only_the_latest(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1")
    for build in ("v2", "v3", "v4"):
        await puller.pull(f"app:{build}", wait=0.5)
    assert node.warm() == ["app:v1"]

    await trio.sleep(2 * COPY_SECONDS)

    assert (node.warm(), node.copies) == (["app:v4"], ["v1", "v2", "v4"])


async def test_builds_that_come_faster_than_one_warming_leave_a_recent_one_warm(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])

    for build in range(10, 30):
        await puller.pull(f"app:v{build}", wait=COPY_SECONDS / 2)

    (warm,) = node.warm()
    assert warm >= "app:v25"


async def test_a_pull_elsewhere_of_the_running_release_leaves_the_update_warm_until_it_is_pulled(
    cluster, autojump_clock
):
    puller, node = cluster.add(), cluster.add(updates=True)
    await node.pull("app:v1")
    update = await puller.pull("app:v2")
    await cluster.add().pull("app:v1", wait=5 * SYNC_INTERVAL)
    assert (node.warm(), node.warmer.state(update.root.digest)) == (["app:v2"], "ready")

    await node.pull("app:v2")

    assert (node.warm(), node.warmer.state(update.root.digest)) == ([], "used")


@pytest.mark.parametrize("tags", [("v1", "v2", "v3"), ("fe12ab3", "9e12ab3", "0e12ab3")])
async def test_pulls_of_other_releases_and_a_restart_leave_the_update_warm(cluster, autojump_clock, tags):
    old, running, update = (f"app:{tag}" for tag in tags)
    puller, node = cluster.add(), cluster.add(updates=True)
    for one, name in ((puller, old), (node, running), (puller, update)):
        await one.pull(name, wait=2 * SYNC_INTERVAL)

    await node.pull(running)
    node.restart()
    await trio.sleep(1)
    await cluster.add().pull(old, wait=5 * SYNC_INTERVAL)

    assert (node.warm(), node.copies) == ([update], [tags[2]])


async def test_each_app_of_a_repository_has_its_own_update(cluster, autojump_clock):
    puller, node, both = cluster.add(), cluster.add(updates=True), cluster.add(warm=["all"])
    await node.pull("all:api-1")

    for name in ("all:api-2", "all:ml-7"):
        await puller.pull(name)

    assert (node.warm(), node.copies) == (["all:api-2"], ["api-2"])
    assert both.warm() == ["all:api-2", "all:ml-7"]


async def test_a_pattern_limits_the_updates(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(updates=True, only=["/public/"])
    for repository in ("public/app", "private/app"):
        await node.pull(f"{repository}:v1")
        await puller.pull(f"{repository}:v2")

    assert node.warm() == ["public/app:v2"]


async def test_only_a_pattern_with_a_colon_selects_tags_and_doctor_names_idle_patterns(
    cluster, autojump_clock
):
    puller, node = cluster.add(), cluster.add(warm=["nginx:1.27", "(?:api)"])

    for name in ("nginx:1.27", "nginx:1.28", "all:api-1"):
        await puller.pull(name)

    assert node.warm() == ["nginx:1.27"]
    assert node.doctor().endswith("matches --warm (?:api)")


async def test_doctor_names_an_image_that_was_evicted(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1")
    (image,) = node.warmer.warm_images()

    await node.remove(image)
    node.room.refuse(image)
    await trio.sleep(60)

    assert "warn r.example/app:v1 was removed" in node.doctor()


async def test_an_image_that_the_kubelet_removes_at_each_pass_is_not_copied_in_circles(
    cluster, autojump_clock
):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1")

    for _ in range(24):
        for image in node.warmer.warm_images():
            node.room.on_evicted(image)
            await node.remove(image)
        autojump_clock.jump(3_000)
        await trio.sleep(2 * COPY_SECONDS)

    assert node.copies == ["v1", "v1"]
    assert "imageMaximumGCAge" in node.doctor()


async def test_each_version_in_use_keeps_its_own_update(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(updates=True)
    for tag in ("15.6", "16.2"):
        await node.pull(f"db:{tag}")

    for tag in ("15.7", "16.3", "15.8"):
        await puller.pull(f"db:{tag}")

    assert (node.warm(), node.copies) == (["db:15.8", "db:16.3"], ["15.7", "16.3", "15.8"])


async def test_tags_that_have_come_and_gone_cause_no_work(cluster, autojump_clock):
    puller, node, considered = cluster.add(), cluster.add(updates=True), set()
    await node.pull("app:v1")
    for number in range(2, 50):
        await puller.remove(await puller.pull(f"app:v{number}", wait=0.1))
    await trio.sleep(2 * SYNC_INTERVAL)
    node.warmer.is_wanted = lambda name, is_used, _labels: considered.add(name.tag) or is_used

    await trio.sleep(2 * SYNC_INTERVAL)
    assert considered == set()

    await puller.pull("app:v50")
    assert (considered, node.warm()) == ({"v1", "v49", "v50"}, ["app:v50"])


async def test_an_idle_cluster_does_not_look_at_its_images_again(cluster, autojump_clock):
    puller, node, work = cluster.add(), cluster.add(updates=True), []
    await node.pull("app:v1")
    await puller.pull("app:v2", wait=3 * SYNC_INTERVAL)
    for one in (puller, node):
        one.latest.is_shared = lambda name: not work.append(name)
    node.rank = lambda image, _priority: work.append(image.name)

    await trio.sleep(3 * SYNC_INTERVAL)

    assert (work, node.warm()) == ([], ["app:v2"])


async def test_an_update_in_an_unchanged_list_is_warmed_once_the_node_uses_its_repository(
    cluster, autojump_clock
):
    puller, node = cluster.add(), cluster.add(updates=True)
    await puller.pull("app:v2", wait=3 * SYNC_INTERVAL)

    await node.pull("app:v1", wait=2 * SYNC_INTERVAL)

    assert node.warm() == ["app:v2"]


@pytest.mark.parametrize("does_leave", [True, False], ids=["leaves", "removes it"])
@pytest.mark.parametrize(("holders", "copies"), [(1, []), (2, ["v1"])])
async def test_an_image_is_known_for_as_long_as_any_member_lists_it(
    cluster, autojump_clock, does_leave, holders, copies
):
    node, _bystander = cluster.add(on=["pool=gpu:app"]), cluster.add()
    for _ in range(holders):
        image = await (last := cluster.add()).pull("app:v1", wait=20 * SYNC_INTERVAL)
    if does_leave:
        del cluster.nodes[last.name]
    else:
        await last.remove(image)
    await trio.sleep(30 * SYNC_INTERVAL)

    node.warmer.set_labels({"pool": "gpu"})
    await trio.sleep(2 * COPY_SECONDS)

    assert node.copies == copies


async def test_the_warm_image_follows_a_tag_that_moves_and_moves_back(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])

    for build in "aba":
        image = await puller.pull("app:latest", build=build)

        assert [one.manifest for one in node.warmer.warm_images()] == [image.manifest]


async def test_a_pull_ends_the_warming_of_its_image(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    image = await puller.pull("app:v1", wait=0.5)

    await node.pull("app:v1")

    assert (node.copies, node.warm(), node.warmer.state(image.root.digest)) == (["v1"], [], "")


async def test_an_image_is_copied_during_its_first_pull_and_named_after_it(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.begin("app:v1")
    assert (node.copies, node.warm()) == (["v1"], [])

    await puller.pull("app:v1", wait=0.1)

    assert (node.copies, node.warm()) == (["v1"], ["app:v1"])


async def test_a_first_pull_that_fails_changes_nothing(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1")

    await puller.begin("app:v2", wait=2 * CONFIRM_TIMEOUT)

    assert (node.copies, node.warm(), node.warmer.is_settled) == (["v1", "v2"], ["app:v1"], True)
    assert "warn" not in node.doctor()


@pytest.mark.parametrize(("name", "warm"), [("app:v2", ["app:v2"]), ("app:other", [])])
async def test_a_guessed_name_is_never_recorded(cluster, autojump_clock, name, warm):
    puller, node = cluster.add(), cluster.add(updates=True)
    await node.pull("app:v1")
    await puller.begin(name, guess="app:v3", wait=COPY_SECONDS / 2)

    await puller.pull(name)

    assert (node.copies, node.warm()) == (["v3"], warm)


async def test_a_guess_displaces_no_warm_image_and_does_not_spread(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    image = await puller.pull("app:latest")

    await puller.begin("app:other", guess="app:latest")
    joining = cluster.add(warm=["."])
    await trio.sleep(2 * SYNC_INTERVAL)

    for one in (node, joining):
        assert [warm.manifest for warm in one.warmer.warm_images()] == [image.manifest]


async def test_a_node_does_not_warm_what_it_is_pulling(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    node.pulling.add(puller.image("app:v1").manifest)

    await puller.begin("app:v1")

    assert node.copies == []


async def test_a_failing_image_is_retried_ever_more_rarely_and_the_earlier_one_stays(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1")
    node.is_broken = True

    await puller.pull("app:v2", wait=600)

    assert 3 <= node.copies.count("v2") <= 7
    assert node.warm() == ["app:v1"]
    assert "warn cannot warm r.example/app:v2: broken" in node.doctor()


async def test_a_failed_image_is_retried_although_no_member_reports_it_again(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    node.is_broken = True
    await puller.remove(await puller.pull("app:v1"))

    node.is_broken = False
    await trio.sleep(2 * RETRY_INTERVAL)

    assert node.warm() == ["app:v1"]


async def test_nothing_is_warmed_during_a_pause(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["."])
    await puller.pull("app:v1", wait=0.5)
    node.paused = True
    await trio.sleep(2 * COPY_SECONDS)
    assert node.warm() == []

    node.paused = False
    await trio.sleep(2 * COPY_SECONDS)

    assert node.warm() == ["app:v1"]


@pytest.mark.parametrize("skew", [-86_400, -30, 30, 86_400])
@pytest.mark.parametrize("skewed", range(3))
async def test_the_order_of_pulls_does_not_depend_on_the_clocks(cluster, autojump_clock, skew, skewed):
    first, second, node = (cluster.add(skew=skew * (n == skewed), warm=["."] * (n == 2)) for n in range(3))

    await first.pull("app:latest", build="a")
    image = await second.pull("app:latest", build="b", wait=5 * SYNC_INTERVAL)

    assert [one.manifest for one in node.warmer.warm_images()] == [image.manifest]


@pytest.mark.parametrize("body", [b"", b"\x92\xa0\x91\x90", b"\x92\xa0\x91\x94\xa1 \x90\x90\x00"])
async def test_a_malformed_announcement_is_rejected(cluster, body):
    cluster.add()

    with pytest.raises(DecodeError):
        await cluster.call("n0", LATEST_PATH, body)


async def test_a_pattern_with_labels_follows_the_nodes_labels(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(warm=["web"], on=["pool=gpu,fast=:model:v"])
    await puller.pull("model:v1")
    await puller.pull("web:v1")
    assert (node.warm(), node.warmer.is_settled) == (["web:v1"], False)

    for labels, expected in (
        ({"pool": "gpu"}, ["web:v1"]),
        ({"pool": "gpu", "fast": "", "os": "linux"}, ["model:v1", "web:v1"]),
        ({"pool": "web", "fast": ""}, ["web:v1"]),
    ):
        node.warmer.set_labels(labels)
        await trio.sleep(2 * COPY_SECONDS)
        assert (node.warm(), node.warmer.is_settled) == (expected, True)


async def test_a_restart_without_the_api_server_keeps_what_is_warm(cluster, autojump_clock):
    puller, node = cluster.add(), cluster.add(on=["pool=gpu:model"])
    node.warmer.set_labels({"pool": "gpu"})
    await puller.pull("model:v1")

    node.restart()
    await puller.pull("model:v2", wait=5 * SYNC_INTERVAL)

    assert node.warm() == ["model:v1"]


@pytest.mark.parametrize(
    "text", ["model", "pool=gpu", "pool=gpu:", ":model", "pool!=gpu:model", "a=b,:c", "a=b:("]
)
def test_a_malformed_pattern_with_labels_is_rejected(text):
    with pytest.raises(ConfigError):
        parse_labelled_patterns([text])


@pytest.mark.parametrize("settings", [{"updates": True}, {"warm": ["db"]}, {"warm": ["db:16$"]}])
@pytest.mark.parametrize("suffix", [":16", f"@{Digest.of(b'')}"], ids=["tag", "digest"])
async def test_doctor_says_that_a_pinned_image_has_no_tag(cluster, autojump_clock, settings, suffix):
    node = cluster.add(**settings)

    await node.pull(f"db{suffix}")

    assert ("tag@digest" in node.doctor()) == ("@" in suffix)


def test_a_limit_for_updates_needs_warm_updates():
    with pytest.raises(ConfigError, match="--warm-updates-match"):
        NodeConfig(plaintext=True, warm_updates_matches=parse_image_patterns(["app"]))


def test_warming_needs_containerd():
    with pytest.raises(ConfigError, match="--warm"):
        replace(NodeConfig(plaintext=True, store=Store.LAYOUT), warm_updates=True)
