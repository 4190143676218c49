"""How the policy, the client and the repository of a request change the response."""

from http import HTTPStatus

import pytest

from integration.resolving.mirrors import (
    DEFERRED,
    INDEX,
    NEW,
    OLD,
    OLD_LAYER,
    OUTAGE_REPORTED,
    PODMAN,
    SCRIPT,
    SOURCE,
)
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.probes.results import ProbeOutcome


async def test_a_manifest_stays_in_its_repository_and_a_layer_does_not(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.FAILED
    paths = f"manifests/{OLD.root.digest}", f"blobs/{OLD.root.digest}", f"blobs/{OLD_LAYER}"

    async def statuses(**options):
        return [(await mirror.request("GET", path, **options)).status for path in paths]

    assert (
        await statuses() == await statuses(repository="other", agent=SCRIPT) == [HTTPStatus.OK] * len(paths)
    )
    assert await statuses(repository="other") == [DEFERRED, DEFERRED, HTTPStatus.OK]
    assert await mirror.resolve(OLD.root.digest, repository="other") == OUTAGE_REPORTED


@pytest.mark.parametrize(
    ("resolve", "tags", "while_up", "in_outage"),
    [
        ([r"team/app$=registry"], [".=cluster"], False, False),
        ([".*=cluster"], [], True, True),
        (["other=registry", ".=fallback"], [":v2$=never"], False, True),
        ([], [":v1$=cluster"], True, True),
        ([], [":v1$=never"], False, False),
    ],
)
async def test_policies_replace_the_default(start, resolve, tags, while_up, in_outage):
    mirror = await start(
        resolve_policies=ResolvePolicies.parse(resolve), tag_policies=TagPolicies.parse(tags)
    )
    await mirror.pull(OLD)

    for mirror.outcome, is_served in ((ProbeOutcome.DENIED, while_up), (ProbeOutcome.FAILED, in_outage)):
        assert await mirror.resolve() == (OLD.root.digest if is_served else DEFERRED)


async def test_other_programs_get_the_clusters_image_without_a_probe(start):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.probes = 0

    assert (await mirror.resolve(agent=SCRIPT), mirror.probes) == (OLD.root.digest, 0)


async def test_podman_gets_no_image_for_a_tag_if_a_probe_and_the_latest_pull_disagree(start):
    mirror = await start()
    await mirror.pull(OLD)
    await mirror.pull(NEW)
    mirror.outcome = ProbeOutcome.FOUND

    for image, expected in ((NEW, NEW.root.digest), (OLD, DEFERRED)):
        mirror.probed_digest = Digest.parse(image.root.digest)
        assert await mirror.resolve(agent=PODMAN) == expected

    mirror.is_declared = True
    assert [await mirror.resolve(agent=PODMAN), await mirror.resolve()] == [DEFERRED, OUTAGE_REPORTED]


@pytest.mark.parametrize(("is_signed", "expected"), [(False, HTTPStatus.OK), (True, DEFERRED)])
async def test_podman_gets_a_signed_image_from_the_registry(start, is_signed, expected):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.pull(OLD)
    mirror.signatures = {f"{OLD.root.digest}.sig".replace(":", "-")} if is_signed else set()

    assert (await mirror.request("GET", f"manifests/{OLD.root.digest}", agent=PODMAN)).status == expected


@pytest.mark.parametrize("reason", ["import", "outage", "policy"])
async def test_only_the_blobs_of_a_running_pull_that_the_cluster_resolved_lack_a_registry(start, reason):
    rules = [":v1$=cluster"] if reason == "policy" else [".=fallback"]
    mirror = await start(resolve_policies=ResolvePolicies.parse(rules))
    await (mirror.add(INDEX) if reason == "import" else mirror.pull(INDEX))
    mirror.is_declared = reason != "policy"

    async def ask(image):
        layer = Digest.parse(image.blobs[1].digest)
        await mirror.request("GET", f"blobs/{layer}")
        blobs = mirror.parts.requested
        return {
            "lacks_registry": blobs.lacks_registry(layer),
            "upstream": await blobs.is_served_upstream(layer),
        }

    assert await mirror.resolve() == INDEX.root.digest
    await mirror.resolve("v2")
    assert await ask(INDEX) == {"lacks_registry": True, "upstream": reason == "policy"}
    assert await ask(NEW) == {"lacks_registry": False, "upstream": True}
    await mirror.add(INDEX, SOURCE)
    assert await ask(INDEX) == {"lacks_registry": False, "upstream": True}


@pytest.mark.parametrize(
    ("agent", "status"), [(SCRIPT, HTTPStatus.PARTIAL_CONTENT), ("Go-http-client/1.1", DEFERRED)]
)
async def test_scripts_still_get_the_range_that_lazy_snapshotters_probe_with(start, agent, status):
    mirror = await start()
    await mirror.add(OLD)
    headers = [("User-Agent", agent), ("Range", "bytes=0-1")]

    assert (await mirror.ask(f"/v2/app/blobs/{OLD_LAYER}", headers=headers)).status == status


async def test_a_dotted_repository_of_the_default_registry_is_not_taken_for_a_location(start):
    mirror = await start(default_registry="registry.test")
    await mirror.add(OLD)

    reply = await mirror.ask(f"/v2/my.team/app/manifests/{OLD.root.digest}")

    assert (reply.status, mirror.probes) == (HTTPStatus.OK, 0)
