"""What a node publishes about its images, and which image a name then means."""

import json
from dataclasses import replace

import pytest
import trio

from fakes.forecasts import cover_gap
from fakes.lone_resolver import ROOT
from fakes.memory_peers import MemoryRouter
from lab import images
from spegel_gossip.admission.names import Origin
from spegel_gossip.interfaces.content import BlobAdded, BlobRemoved, ImageChanged, ImageRemoved, TagRemoved
from spegel_gossip.interfaces.facts import FactKind
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.reference import pinned
from spegel_gossip.probes.login import LoginIdentity
from spegel_gossip.resolving.candidates import PULLED_RANK, RETAGGED_RANK, Candidate
from unit.resolving.scripted import APP, FOUND, WEB

STORED_AT = 10**9
STORED_AT_MS = 1000 * STORED_AT
LONG_AGO_MS = 5000

OTHER = Digest.of(b"another image")
IMAGE = ImageChanged(APP, ROOT, STORED_AT)
PINNED = pinned(APP, ROOT)


def set_sources(node, sources=("registry.test/app",)):
    """Set the repositories from which the store has pulled. None is a store that cannot tell."""

    async def pull_sources(_digest):
        return sources

    node.catalog.pull_sources = None if sources is None else pull_sources


def manifest_with(node, config):
    blob = images.Blob.of(images.CONFIG, json.dumps(config).encode())
    node.store.add_blob(blob.head)
    manifest = {"schemaVersion": 2, "mediaType": images.MANIFEST, "config": blob.descriptor(), "layers": []}
    return images.Blob.of(images.MANIFEST, json.dumps(manifest).encode())


async def best(node, name=APP):
    return next(iter(await node.catalog.find(name)), None)


@pytest.mark.parametrize(
    ("sources", "sign", "origin"),
    [
        (["registry.test/app"], None, Origin.PULLED),
        (["registry.test/app"], "import label", Origin.IMPORTED),
        (["registry.test/web"], None, Origin.RETAGGED),
        ([], "deferred", Origin.IMPORTED),
        ([], "spare", Origin.PULLED),
        (None, None, Origin.IMPORTED),
        (None, "deferred", Origin.PULLED),
        (None, "confirmed", Origin.PULLED),
        (None, "saved time", Origin.PULLED),
    ],
)
async def test_the_stores_records_give_the_origin_or_else_the_mirrors_own(node, sources, sign, origin):
    set_sources(node, sources)
    if sign == "confirmed":
        node.catalog.confirm(APP, ROOT, LONG_AGO_MS)
    if sign == "saved time":
        node.catalog.saved_times = {(APP.tag_name, ROOT): LONG_AGO_MS}
    image = replace(IMAGE, is_imported=sign == "import label", is_spare=sign == "spare")

    assert await node.catalog.origin_in_store(image, was_deferred=sign == "deferred") is origin


@pytest.mark.parametrize(
    ("name", "candidate"),
    [
        (APP, Candidate(ROOT, LONG_AGO_MS)),
        (APP, Candidate(ROOT, LONG_AGO_MS, is_presumed=True)),
        (PINNED, Candidate(ROOT, rank=LONG_AGO_MS)),
        (PINNED, Candidate(ROOT, rank=RETAGGED_RANK)),
    ],
)
async def test_a_copy_keeps_the_origin_and_the_time_of_its_image_when_the_source_has_left(
    start, name, candidate
):
    puller, spare = start(), start()
    spare.facts.elsewhere = puller.facts

    puller.catalog.adopt(APP, candidate)
    await spare.catalog.expect_spare(APP, ROOT)
    puller.facts.clear()
    await spare.resolver.on_content(replace(IMAGE, is_spare=True))

    assert await best(spare, name) == candidate


async def test_a_copy_of_an_old_image_does_not_take_the_estimate_of_a_newer_one(start):
    peer, node = start(), start()
    node.facts.elsewhere = peer.facts
    peer.catalog.publish_estimate(APP, OTHER, LONG_AGO_MS)

    await node.catalog.expect_spare(APP, ROOT)
    peer.facts.clear()

    assert await best(node) is None


async def test_a_tags_estimate_changes_only_with_its_digest(node):
    first, second, third = range(LONG_AGO_MS, LONG_AGO_MS + 3)
    for digest, at_ms, expected in [(ROOT, first, first), (ROOT, second, first), (OTHER, third, third)]:
        node.catalog.publish_estimate(APP, digest, at_ms)
        node.catalog.publish_estimate(PINNED, digest, at_ms)
        assert node.catalog.current(APP, ROOT) == (digest, expected)
    assert [key.subject for key in node.facts if key.kind is FactKind.PRESUMED] == [str(APP)]


async def test_a_confirmation_replaces_only_one_that_is_not_newer(node):
    future_ms = 2 * STORED_AT_MS
    for digest, at_ms, expected in [
        (ROOT, future_ms, ROOT),
        (OTHER, LONG_AGO_MS, ROOT),
        (OTHER, future_ms, OTHER),
    ]:
        node.catalog.confirm(APP, digest, at_ms)
        assert (await best(node)).digest == expected
    assert node.catalog.next_version(APP, []) > future_ms


@pytest.mark.parametrize(
    ("earlier", "saved_at_ms", "expected"),
    [
        ([], 0, Candidate(ROOT, STORED_AT_MS, is_presumed=True)),
        (["tagged"], 0, Candidate(ROOT)),
        (["tagged", "untagged"], 0, Candidate(ROOT, STORED_AT_MS, is_presumed=True)),
        (["pinned"], 0, Candidate(ROOT, STORED_AT_MS, is_presumed=True)),
        (["spare"], 0, Candidate(ROOT, STORED_AT_MS, is_presumed=True)),
        ([], LONG_AGO_MS, Candidate(ROOT, LONG_AGO_MS)),
        (["tagged"], LONG_AGO_MS, Candidate(ROOT, LONG_AGO_MS, is_presumed=True)),
    ],
)
async def test_a_pull_that_the_mirror_missed_is_dated_unless_it_may_be_a_second_tag(
    node, earlier, saved_at_ms, expected
):
    second = replace(APP, tag="v2")
    events = {
        "tagged": replace(IMAGE, name=second),
        "untagged": ImageRemoved(second),
        "pinned": replace(IMAGE, name=PINNED),
        "spare": replace(IMAGE, updated_at=2e9, is_spare=True),
    }
    set_sources(node)
    node.catalog.saved_times = {(APP.tag_name, ROOT): saved_at_ms}

    for event in (*map(events.get, earlier), IMAGE):
        await node.resolver.on_content(event)

    assert await best(node) == expected


@pytest.mark.parametrize(
    ("configs", "machines"),
    [
        ([{"architecture": "amd64", "variant": "v3"}], ["amd64"]),
        ([{"architecture": "amd64", "os": "windows"}], []),
        ([{"architecture": "arm", "variant": "v6"}], ["armv6", "armv7"]),
        ([{"architecture": "arm"}], ["armv7"]),
        ([{}], ["amd64", "armv6", "armv7"]),
        ([{}, {"architecture": "amd64"}], ["amd64"]),
        (["not a config"], []),
    ],
)
async def test_an_import_is_offered_only_to_the_machines_that_can_run_it(node, configs, machines):
    manifests = [manifest_with(node, config) for config in configs]
    for manifest in manifests:
        node.store.add_blob(manifest.head)
    index = {
        "schemaVersion": 2,
        "mediaType": images.INDEX,
        "manifests": [one.descriptor() for one in manifests],
    }
    await node.resolver.on_content(replace(IMAGE, digest=node.store.add_blob(json.dumps(index).encode())))

    for architecture, variant in [("amd64", ""), ("arm", "v6"), ("arm", "v7")]:
        node.catalog.platform = Platform("linux", architecture, variant)
        assert bool(await best(node)) == (architecture + variant in machines)


async def test_an_import_is_ranked_again_only_when_it_is_imported_again(node):
    ranks = []
    for updated_at in (STORED_AT, STORED_AT, STORED_AT + 1):
        await node.resolver.on_content(replace(IMAGE, updated_at=updated_at))
        ranks.append((await best(node, PINNED)).rank)

    assert ranks == [STORED_AT_MS, STORED_AT_MS, STORED_AT_MS + 1000]


@pytest.mark.parametrize(("was_imported", "origin"), [(False, Origin.RETAGGED), (True, Origin.IMPORTED)])
async def test_an_image_from_another_repository_is_a_retag_unless_it_was_imported_first(
    node, was_imported, origin
):
    if was_imported:
        await node.import_image(APP)
    set_sources(node, ["registry.test/web"])

    await node.resolver.on_content(IMAGE)

    assert (await best(node, PINNED)).origin is origin


async def test_only_a_stored_tag_that_the_filters_allow_is_published_until_its_removal(start):
    node = start(filters=["web"])
    set_sources(node)
    for event in (
        IMAGE,
        replace(IMAGE, name=PINNED),
        replace(IMAGE, name=WEB),
        ImageChanged(replace(APP, tag="v2"), OTHER, STORED_AT),
    ):
        await node.resolver.on_content(event)
    assert [key.subject for key in node.facts if key.kind is FactKind.HELD] == [str(APP)]

    await node.resolver.on_content(ImageRemoved(APP))

    assert FactKind.HELD not in {key.kind for key in node.facts}


async def test_a_deleted_import_leaves_no_fact_and_holds_no_topic(start):
    node = start(is_reached=False)
    await node.import_image(APP)
    await node.import_image(PINNED)

    for event in (ImageRemoved(APP), ImageRemoved(PINNED), TagRemoved(APP.tag_name), BlobRemoved(ROOT)):
        await node.resolver.on_content(event)

    assert (node.facts, +node.facts.holds) == ({}, {})


async def test_an_import_with_missing_layers_does_not_replace_a_working_registry(node):
    await node.resolver.on_content(IMAGE)

    assert [fact.version for key, fact in node.facts.items() if key.kind is FactKind.HELD] == [PULLED_RANK]


async def test_an_imported_artifact_is_offered_to_every_machine(node):
    chart = images.helm_chart(1)
    for blob in chart.blobs:
        node.store.add_blob(blob.head)

    await node.resolver.on_content(replace(IMAGE, digest=node.store.add_blob(chart.root.head)))

    assert (await best(node)).origin is Origin.IMPORTED


async def test_only_images_from_before_the_start_are_published_in_the_background(node):
    await node.resolver.on_content(IMAGE)
    assert not node.resolver.is_publishing

    await node.resolver.on_content(ImageChanged(WEB, ROOT, LONG_AGO_MS / 1000))
    assert node.resolver.is_publishing
    assert await cover_gap(node.parts, WEB, ROOT) == "publishing"
    await trio.sleep(1)
    assert await cover_gap(node.parts, WEB, ROOT) != "publishing"
    assert await node.parts.catalog.scope.allows(WEB, ROOT)


@pytest.mark.parametrize(
    ("policy", "case", "probes"),
    [
        ("fallback", "pulled", 1),
        ("login", "pulled", 1),
        ("public", "pulled", 1),
        ("public", "reached before", 1),
        ("public", "imported", 0),
        ("registry", "pulled", 0),
        ("fallback", "reached before", 0),
        ("login", "imported", 0),
        ("login", "copy of an import", 0),
        ("login", "image layout", 0),
    ],
)
async def test_a_stored_image_causes_probes_only_if_an_outage_would_need_them(start, policy, case, probes):
    node = start(policy=policy, is_reached=case == "reached before")
    node.result = FOUND
    set_sources(node)
    if case == "copy of an import":
        node.catalog.adopt(APP, Candidate(ROOT, rank=LONG_AGO_MS))
    if case == "image layout":
        set_sources(node, None)

    await node.resolver.on_content(replace(IMAGE, is_imported=case == "imported", is_spare=True))
    await trio.sleep(1)

    assert len(node.sent) == probes


@pytest.mark.parametrize(
    ("policy", "surveys"), [("public", 1), ("login", 1), ("fallback", 1), ("registry", 0)]
)
async def test_a_pull_shares_its_manifest_early_and_is_surveyed_as_its_policy_allows(start, policy, surveys):
    node = start(policy=policy)
    set_sources(node)
    await node.is_resolved_by_cluster(APP, login=LoginIdentity("pod"))
    await trio.sleep(1)
    node.sent.clear()

    node.parts.requested.manifest_requested(PINNED, ROOT)
    await node.resolver.on_content(BlobAdded(ROOT, 1))
    await trio.sleep(1)
    assert (await node.parts.catalog.scope.allows(APP, ROOT), len(node.sent)) == (True, 0)

    await node.finish_pull(APP)
    await trio.sleep(1)
    assert (node.containerd.accepted_logins, len(node.sent)) == (["pod"], surveys)


async def test_a_tag_is_held_only_with_a_complete_image_and_the_chosen_manifest(node):
    node.catalog.router = MemoryRouter()
    assert not await node.catalog.is_held(APP.tag_name, ROOT)

    await node.import_image(APP)
    node.store.tag(APP.tag_name, Descriptor(ROOT, node.store.blobs()[ROOT], images.MANIFEST))

    assert [await node.catalog.is_held(APP.tag_name, one) for one in (ROOT, OTHER)] == [True, False]
