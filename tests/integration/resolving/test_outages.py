"""Which failures of a registry let the cluster resolve a name."""

import json
import time

import pytest

from fakes.virtual_time import settle
from integration.resolving.mirrors import (
    DAY,
    DEFERRED,
    NAME,
    NEW,
    OLD,
    OUTAGE_REPORTED,
    PODMAN,
    SOURCE,
    let_pass,
)
from integration.routing.lookup.nodes import until_true
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.probes.results import ProbeOutcome
from spegel_gossip.resolving.outages.evidence import MEMORY
from spegel_gossip.resolving.outages.survey_queue import SURVEY_INTERVAL_MS


@pytest.mark.parametrize("outcome", ProbeOutcome)
async def test_only_an_outage_unlocks_a_private_image(start, outcome):
    mirror = await start()
    await mirror.pull(OLD)
    mirror.outcome = outcome
    expected = OLD.root.digest if outcome in {ProbeOutcome.FAILED, ProbeOutcome.UNREACHABLE} else DEFERRED

    assert await mirror.resolve() == await mirror.resolve(OLD.root.digest) == expected
    assert (await mirror.request("HEAD", f"blobs/{OLD.root.digest}")).status == DEFERRED


async def test_a_rate_limit_unlocks_a_repository_only_while_it_is_public(start):
    mirror = await start()
    for visibility, expected in ((ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.DENIED, DEFERRED)):
        mirror.outcome = visibility
        await mirror.pull(OLD)
        mirror.outcome = ProbeOutcome.THROTTLED
        assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, expected]
        await let_pass(SURVEY_INTERVAL_MS / 1000 + 1)


@pytest.mark.parametrize(
    ("server", "expected"), [(ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.DENIED, DEFERRED)]
)
async def test_only_the_registry_shows_that_a_repository_is_public(start, server, expected):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, server
    await mirror.pull(OLD)
    assert (await mirror.request("GET", f"manifests/{OLD.root.digest}", agent=PODMAN)).status == DEFERRED

    mirror.outcome, mirror.server_outcome = ProbeOutcome.THROTTLED, None
    assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, expected]


async def test_a_ban_of_one_node_does_not_make_a_repository_private(start):
    first, banned = await start("first"), await start("banned")
    first.outcome, banned.is_banned = ProbeOutcome.FOUND, True
    await first.pull(OLD)
    await banned.eventually_resolves(DEFERRED)
    for _ in range(3):
        await banned.retry()
    await settle()

    first.outcome = banned.outcome = ProbeOutcome.THROTTLED
    await banned.eventually_resolves(OLD.root.digest)


async def test_a_repository_that_release_0_5_saved_as_public_is_not_public(start, tmp_path):
    row = ["public", f"{NAME.registry}/{NAME.repository}", int(time.time()) * 1000, str(Digest.of(b""))]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": [row]}))
    mirror = await start(state_dir=tmp_path)
    mirror.outcome = ProbeOutcome.THROTTLED
    await mirror.pull(OLD)

    assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, DEFERRED]


async def test_a_removed_cache_does_not_make_blocked_probes_an_outage(start):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, ProbeOutcome.FAILED
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == OLD.root.digest

    mirror.server_outcome = None
    assert await mirror.resolve() == OUTAGE_REPORTED


async def test_another_pods_pull_is_not_a_retry(start):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.pull(OLD)
    mirror.outcome = ProbeOutcome.THROTTLED

    assert [await mirror.resolve(), await mirror.resolve()] == [DEFERRED, DEFERRED]
    await mirror.request("GET", f"manifests/{NEW.root.digest}")
    mirror.store.add_blob(NEW.root.head)
    # These pods join a long download, and request no manifest of their own.
    assert [await mirror.retry() for _ in range(5)] == [DEFERRED] * 5
    await mirror.add(NEW, SOURCE)
    assert await mirror.retry() == DEFERRED


async def test_tagging_an_image_during_an_outage_does_not_end_the_fallback(start):
    mirror = await start()
    await mirror.reach()
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == OUTAGE_REPORTED
    await mirror.add(OLD, SOURCE)

    assert await mirror.resolve() == OLD.root.digest


async def test_new_and_restarted_nodes_know_that_probes_are_blocked(start, tmp_path):
    first = await start("first", state_dir=tmp_path)
    first.outcome = ProbeOutcome.FAILED
    await first.pull(OLD)
    first.node.scope.cancel()
    await until_true((tmp_path / "facts.json").exists)

    restarted, new = await start("first", state_dir=tmp_path), await start("new")
    restarted.outcome = new.outcome = ProbeOutcome.FAILED
    assert await restarted.resolve() == DEFERRED
    await new.eventually_resolves(DEFERRED)

    new.outcome = ProbeOutcome.DENIED
    await new.reach()
    await settle()
    new.outcome = ProbeOutcome.FAILED
    await new.eventually_resolves(OLD.root.digest)


@pytest.mark.parametrize("content", ["", "[]", '{"facts": [["public", 1, 2, 3]]}', '{"facts": [[]]}'])
async def test_a_damaged_state_file_is_ignored(start, tmp_path, content):
    (tmp_path / "facts.json").write_text(content)

    assert await (await start(state_dir=tmp_path)).resolve() == DEFERRED


@pytest.mark.parametrize(
    ("before", "expected"), [(ProbeOutcome.FOUND, OLD.root.digest), (ProbeOutcome.FAILED, DEFERRED)]
)
async def test_a_caches_404_counts_only_if_the_registry_behind_it_was_never_reached(start, before, expected):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, before
    await mirror.pull(OLD)
    mirror.outcome, mirror.server_outcome = ProbeOutcome.NOT_FOUND, ProbeOutcome.FAILED

    assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, expected]


async def test_newly_blocked_probes_are_no_outage_until_the_evidence_expires(start):
    mirror = await start()
    await mirror.reach()
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.pull(OLD)
    assert [await mirror.resolve() for _ in range(3)] == [DEFERRED] * 3

    await let_pass(MEMORY + 1)
    assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, OLD.root.digest]


async def test_the_facts_of_release_0_3_open_and_its_blocked_probes_have_expired(start, tmp_path):
    day_ago, nothing = int(time.time() - DAY) * 1000, str(Digest.of(b""))
    kinds = {"reached": day_ago, "server-reached": 0}
    kinds |= {"probes-blocked": day_ago + 1, "probes-rejected": day_ago}
    rows = [[kind, NAME.registry, version, nothing] for kind, version in kinds.items()]
    (tmp_path / "facts.json").write_text(json.dumps({"facts": rows}))
    mirror = await start(state_dir=tmp_path)
    mirror.outcome = ProbeOutcome.FAILED
    await mirror.add(OLD, SOURCE)
    await settle()

    assert [await mirror.resolve(), await mirror.retry()] == [DEFERRED, OLD.root.digest]


@pytest.mark.parametrize(
    ("rules", "expected"),
    [([], OUTAGE_REPORTED), (["app=fallback"], OLD.root.digest), (["app=registry"], DEFERRED)],
)
async def test_a_declared_outage_needs_no_probe_and_yields_to_the_policy(start, rules, expected):
    mirror = await start(resolve_policies=ResolvePolicies.parse(rules))
    await mirror.pull(OLD)
    mirror.is_declared, mirror.probes = True, 0

    assert (await mirror.resolve(), mirror.probes) == (expected, 0)
    assert mirror.parts.report.considered_down() == []
