"""Peers send the manifests that Docker Hub would count. The blocks of a cache before Docker Hub hold."""

from dataclasses import replace

import pytest

from simulation.oracle import judge
from simulation.scenario import Cache, Image, Node, Pull, Push, Registry, RegistryFault, Scenario, layers

HUB = "docker.io"
APP = Image(f"{HUB}/team/app:v1", layers("app", 2000), held_by=(0,), has_index=True)
PRIVATE = replace(APP, is_private=True)
BLOCKED = replace(APP, name=f"{HUB}/team/app:own", blocked_with=412, is_only_in_caches=True)


def hub(*caches, **more):
    caches = (Cache(one) if isinstance(one, str) else one for one in caches)
    return Registry(
        HUB, has_logins=True, **dict(zip(("cache", "second_cache"), caches, strict=False)), **more
    )


def play(registry, images, *events, nodes=2, **more):
    """No pull may be late, fail, or get a blocked image."""
    events = events or [Pull(0, 1, one.name, has_login=True, retries=1) for one in images]
    verdict = judge(Scenario((Node(),) * nodes, images, (*events,), (registry,), age=3, **more))
    assert [one.text for one in verdict.findings] == []
    return verdict


def downloads(verdict):
    """Return how often Docker Hub and its caches have sent a platform's manifest."""
    from_caches = verdict.mirrored.cached_manifest_downloads["manifest"]
    return verdict.mirrored.manifest_downloads["manifest"] - from_caches, from_caches


@pytest.mark.parametrize(("host", "count"), [(HUB, 0), ("registry.hub.docker.com", 0), ("notdocker.io", 1)])
def test_docker_hub_alone_sends_no_manifest_that_a_peer_has(host, count):
    assert downloads(play(Registry(host), (replace(APP, name=f"{host}/team/app:v1"),))) == (count, 0)


def google(kind, **more):
    return Cache(kind, host="mirror.gcr.io", **more)


AMAZON = Cache("public", "/docker", host="public.ecr.aws")
SENDERS = {
    "an own cache has the image": (hub("public"), APP, (0, 1)),
    "an own cache is slow to send it": (hub(Cache("public", hesitation=2)), APP, (0, 1)),
    "an own cache wants a login": (hub("private"), APP, (0, 1)),
    "an own cache lacks the image": (hub("popular"), APP, (1, 0)),
    "an own cache is dead": (hub("dead"), APP, (1, 0)),
    "an own cache fails for a private image": (hub("failing"), PRIVATE, (1, 0)),
    "the second cache has the image": (hub("empty", "public"), APP, (0, 1)),
    "the second cache is silent": (hub("public", "silent"), APP, (0, 1)),
    "an own cache follows a public one": (hub(google("empty"), "public"), APP, (0, 1)),
    "a public cache has the image": (hub(google("public")), APP, (0, 0)),
    "a public cache lacks the image": (hub(google("popular")), APP, (0, 0)),
    "a public cache lacks a private image": (hub(google("popular")), PRIVATE, (0, 0)),
    "a public cache is slow to miss it": (hub(google("empty", hesitation=2)), PRIVATE, (0, 0)),
    "a public cache is dead": (hub(google("dead")), APP, (0, 0)),
    "a public cache is silent": (hub(google("silent")), APP, (0, 0)),
    "a public cache fails for a private image": (hub(google("failing")), PRIVATE, (0, 0)),
    "both public caches lack a private image": (hub(google("empty"), AMAZON), PRIVATE, (0, 0)),
    "Docker Hub is far": (hub(google("empty"), is_hosted=True, latency=0.08), PRIVATE, (0, 0)),
    "probes are blocked": (hub(google("empty"), drops_probes=True), PRIVATE, (0, 0)),
}


@pytest.mark.parametrize(("registry", "image", "counts"), SENDERS.values(), ids=SENDERS)
def test_a_peer_sends_the_manifests_only_in_place_of_docker_hub(registry, image, counts):
    assert downloads(play(registry, (image,))) == counts


@pytest.mark.parametrize("kind", ["popular", "failing", "dead"])
def test_without_renewal_an_own_cache_that_lacks_the_image_costs_no_download(kind):
    assert downloads(play(hub(kind), (APP,), settings=(("renew-manifests", "false"),))) == (0, 0)


def test_a_herd_costs_one_download_behind_a_public_cache_that_lacks_the_image():
    pulls = (Pull(0, node, APP.name) for node in range(4))

    assert downloads(play(hub(google("popular")), (replace(APP, held_by=()),), *pulls, nodes=4)) == (1, 0)


def test_a_moved_tag_costs_one_download_although_each_node_has_the_name():
    far = hub(google("popular"), is_hosted=True, latency=0.05)
    new = replace(APP, layers=layers("new", 2000), held_by=())
    events = Push(0, new), *(Pull(1 + node / 100, node, APP.name) for node in range(3))

    assert downloads(play(far, (replace(APP, held_by=(0, 1, 2)),), *events, nodes=3)) == (1, 0)


def test_a_cold_cache_downloads_each_manifest_once():
    images = [replace(APP, name=f"{HUB}/team/app:v{number}", held_by=()) for number in range(5)]
    verdict = play(hub("proxy"), tuple(images))

    assert verdict.mirrored.counted_downloads.total() == 2 * len(images)


@pytest.mark.parametrize("image", [APP, PRIVATE], ids=["public", "private"])
@pytest.mark.parametrize("is_warm", [False, True], ids=["at a peer", "warm"])
def test_a_held_image_pulls_at_the_limit_behind_a_public_cache(image, is_warm):
    limit = RegistryFault(0, 429, requests="downloads", registry=HUB)
    new = replace(image, name=f"{HUB}/team/app:v2", layers=layers("v2", 2000), held_by=())
    settings = (("warm-updates", str(is_warm).lower()), ("spare-budget", "1GiB"))
    events = (
        Pull(0, 0, new.name, has_login=True),
        replace(limit, at=15),
        Pull(16, 1, new.name, True, retries=0),
    )
    far = hub(google("empty"), is_hosted=True, latency=0.05)
    verdict = play(far, (replace(image, held_by=(0, 1)), new), *events, settings=settings)

    assert [bool(run.pulls[2][0].digest) for run in (verdict.control, verdict.mirrored)] == [False, True]


def test_a_public_image_arrives_on_the_first_retry_at_the_limit_behind_an_own_cache():
    limit = RegistryFault(0, 429, requests="downloads", registry=HUB)
    verdict = play(hub("empty"), (APP,), limit, Pull(1, 1, APP.name))

    assert [bool(one.digest) for one in verdict.mirrored.pulls[1]] == [False, True]


@pytest.mark.parametrize("is_private", [False, True], ids=["public", "private"])
@pytest.mark.parametrize("delay", [-0.1, 0, 0.1])
def test_a_block_holds_beside_a_tag_that_only_docker_hub_has(delay, is_private):
    images = (replace(APP, is_private=is_private), replace(BLOCKED, is_private=is_private))
    pulls = Pull(1, 1, APP.name, has_login=True), Pull(1 + delay, 1, BLOCKED.name, has_login=True, retries=1)
    verdict = play(hub("own"), images, *pulls)

    assert [bool(verdict.mirrored.pulls[at][-1].digest) for at in (0, 1)] == [True, False]


def test_a_block_holds_if_the_cache_hides_its_images_from_guests():
    verdict = play(hub("hiding"), (BLOCKED,))

    assert [one.digest for one in verdict.mirrored.pulls[0]] == [None, None]


def test_blocked_probes_delay_no_later_pull():
    other = replace(APP, name=f"{HUB}/team/other:v1", layers=layers("other", 2000))
    verdict = play(
        hub("public", drops_probes=True), (APP, other), Pull(0, 1, APP.name), Pull(8, 1, other.name)
    )

    assert downloads(verdict) == (0, 2)
    assert [one for one in verdict.exceptions if one.position == 1] == []
