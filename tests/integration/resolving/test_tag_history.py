"""Which digest the cluster resolves a tag to, after pulls, local tags and purges."""

import json

import pytest

from integration.resolving.mirrors import (
    ARM,
    DAY,
    DEFERRED,
    NAME,
    NEW,
    OLD,
    OUTAGE_REPORTED,
    SOURCE,
)
from integration.routing.lookup.nodes import until_true
from spegel_gossip.diagnostics.cluster.inventory import ImageInventory
from spegel_gossip.interfaces.content import ImageChanged
from spegel_gossip.interfaces.facts import FactKey, FactKind
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.probes.results import ProbeOutcome

CLOCK_LEAD = 120
"""Seconds by which a wrong clock is ahead."""


async def test_a_local_tag_does_not_replace_the_confirmed_digest_until_a_purge(start):
    mirror = await start()
    await mirror.pull(NEW)
    await mirror.pull(OLD)
    await mirror.add(NEW, SOURCE)
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.resolve() == OLD.root.digest

    await mirror.node.purge(NAME.tag_name)
    assert await mirror.resolve() == OUTAGE_REPORTED


@pytest.mark.parametrize("rules", [[".*=fallback"], [".*=cluster"]], ids=["fallback", "cluster"])
@pytest.mark.parametrize("skew", [CLOCK_LEAD, DAY, -DAY])
@pytest.mark.parametrize("how", ["pull", "add"], ids=["pulled", "imported"])
async def test_the_later_image_wins_although_a_clock_is_wrong(start, how, skew, rules):
    wrong, right = await start("wrong"), await start("right")
    asker = await start("asker", resolve_policies=ResolvePolicies.parse(rules))
    wrong.clock_offset, asker.is_declared = skew, True
    await getattr(wrong, how)(OLD)
    await asker.eventually_resolves(OLD.root.digest)

    await getattr(right, how)(NEW)

    for mirror in (asker, right, wrong):
        mirror.is_declared = True
        await mirror.eventually_resolves(NEW.root.digest)


async def test_a_slow_pull_on_a_fast_clock_does_not_roll_a_tag_back(start):
    fast, right = await start("fast"), await start("right")
    fast.clock_offset, fast.correction = CLOCK_LEAD, -CLOCK_LEAD
    await fast.resolve()
    await fast.request("GET", f"manifests/{OLD.root.digest}")
    await right.pull(NEW)
    await fast.add(OLD, SOURCE)
    fast.is_declared = True

    await fast.eventually_resolves(NEW.root.digest)


async def test_only_a_recent_confirmation_is_fresh(start):
    fresh_for = 60
    mirror = await start(tag_policies=TagPolicies.parse([f":v1$=fresh:{fresh_for}s"]))
    await mirror.add(OLD, SOURCE)
    assert await mirror.resolve() == DEFERRED
    await mirror.pull(NEW)

    assert await mirror.resolve() == NEW.root.digest
    mirror.clock_offset = fresh_for + 1
    assert await mirror.resolve() == DEFERRED
    mirror.clock_offset = -fresh_for  # The confirmation now lies in the future.
    assert await mirror.resolve() == DEFERRED


async def test_the_time_that_an_earlier_release_saved_for_a_tag_becomes_its_confirmation(start, tmp_path):
    observed_at = 1_700_000_000.5
    saved = {"observed": [[str(NAME), OLD.root.digest, observed_at]], "purged": []}
    (tmp_path / "tags.json").write_text(json.dumps(saved))
    mirror = await start(state_dir=tmp_path)

    await mirror.add(OLD, SOURCE)

    assert mirror.node.lookup.tag_observed_at(NAME.tag_name, Digest.parse(OLD.root.digest)) == observed_at


async def test_a_pull_that_the_mirror_missed_is_not_rolled_back(start):
    mirror = await start()
    await mirror.pull(OLD)
    await mirror.add(NEW, SOURCE)
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == NEW.root.digest


async def test_a_maintenance_page_is_not_confirmed_as_the_tags_image(start):
    mirror = await start()
    await mirror.pull(OLD)
    await mirror.resolve()
    page = mirror.store.add_blob(b"<html>maintenance</html>")
    mirror.sources[page] = [SOURCE]
    await mirror.resolver.on_content(ImageChanged(NAME, page, mirror.clock()))
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == OLD.root.digest


async def test_a_purge_withdraws_the_estimate_of_a_pull_that_the_mirror_missed(start):
    mirror, key = await start(), FactKey(FactKind.PRESUMED, str(NAME))
    await mirror.add(OLD, SOURCE)
    assert mirror.node.lookup.facts.own(key) is not None

    await mirror.node.purge(NAME.tag_name)

    await until_true(lambda: mirror.node.lookup.facts.own(key) is None)


async def test_the_holder_of_an_old_image_reports_where_its_tag_has_moved(start):
    holder, other = await start("holder"), await start("other")
    inventory = ImageInventory(holder.store, ContentFilter(), current=holder.parts.catalog.current)
    await holder.pull(OLD)
    await inventory.on_content(ImageChanged(NAME, old := Digest.parse(OLD.root.digest), 0))
    (before,) = await inventory.images()

    await other.pull(ARM)
    await until_true(lambda: holder.parts.catalog.current(NAME, old)[0] != old)

    (after,) = await inventory.images()
    assert (before.moved_to, after.moved_to) == ("", ARM.root.digest)
    assert after.tag_version > before.tag_version > 0
