"""When the cluster resolves the name of an image that was imported on a node."""

import trio

from integration.endpoint.resolve.mirrors import ARM, DEFERRED, NAME, NEW, OLD, OUTAGE_REPORTED, SOURCE
from integration.routing.lookup.nodes import until_true
from spegel_gossip.endpoint.resolve.outages import shared_probes
from spegel_gossip.endpoint.resolve.outages.access import Access
from spegel_gossip.interfaces.content import ImageRemoved
from spegel_gossip.interfaces.facts import FactKey, FactKind
from spegel_gossip.probes.results import ProbeOutcome


async def test_a_removed_cache_does_not_keep_overruling_an_import(start):
    mirror = await start()
    mirror.outcome, mirror.server_outcome = ProbeOutcome.FOUND, ProbeOutcome.DENIED
    await mirror.add(OLD)
    assert await mirror.resolve() == DEFERRED

    mirror.outcome, mirror.server_outcome = ProbeOutcome.DENIED, None
    assert await mirror.resolve() == OLD.root.digest


async def test_a_copy_of_an_import_is_an_import_and_a_newer_import_wins(start):
    holder, other = await start("holder"), await start("other")
    await holder.add(OLD)
    await other.eventually_resolves(OLD.root.digest)
    await other.pull(OLD)
    await holder.resolver.on_content(ImageRemoved(NAME))
    await holder.add(ARM)
    await holder.eventually_resolves(OLD.root.digest)

    await holder.add(NEW)
    await other.eventually_resolves(NEW.root.digest)


async def test_a_restart_does_not_make_an_import_newer(start, tmp_path):
    key = FactKey(FactKind.LOCAL, f"{NAME.registry}/{NAME.repository}@{OLD.root.digest}")
    first = await start(state_dir=tmp_path)
    imported_at = first.clock()
    clock_lead = 120
    first.correction = -clock_lead
    first.clock = lambda: imported_at
    await first.add(OLD)
    first.node.scope.cancel()
    await until_true((tmp_path / "facts.json").exists)

    again = await start(state_dir=tmp_path)
    again.clock = first.clock
    await again.add(OLD)
    await until_true(lambda: not again.resolver.is_publishing)

    assert again.node.lookup.facts.own(key) == first.node.lookup.facts.own(key)


async def test_an_import_for_another_platform_is_not_served_even_in_an_outage(start):
    mirror = await start()
    await mirror.add(ARM)
    mirror.outcome = ProbeOutcome.FAILED

    assert await mirror.resolve() == OUTAGE_REPORTED


async def test_an_import_replaces_a_missed_pull_only_where_the_registry_cannot_have_the_tag(start):
    mirror = await start()
    await mirror.add(OLD, SOURCE)
    await mirror.add(NEW)

    assert await mirror.resolve() == DEFERRED
    for mirror.outcome in (ProbeOutcome.NOT_FOUND, ProbeOutcome.FAILED):
        assert await mirror.resolve() == NEW.root.digest


async def test_an_anonymous_200_keeps_overruling_an_import(start):
    mirror = await start()
    await mirror.add(OLD)

    for mirror.outcome in (ProbeOutcome.FOUND, ProbeOutcome.THROTTLED, ProbeOutcome.DENIED):
        assert await mirror.resolve() == DEFERRED


async def test_the_holder_of_an_import_learns_when_the_registry_gains_and_loses_its_name(start):
    holder, other = await start("holder"), await start("other")
    await holder.add(OLD)
    access = Access(holder.node.lookup.facts, holder.endpoints_of)
    for other.outcome, kind in ((ProbeOutcome.FOUND, "listed"), (ProbeOutcome.NOT_FOUND, "unlisted")):
        with trio.fail_after(20):
            while [key.kind for key, _ in holder.node.lookup.facts.shared(str(NAME))][-1:] != [kind]:
                await other.resolve()
                await trio.sleep(0.05)
        assert await access.is_listed(NAME) == (kind == "listed")


async def test_an_import_is_not_served_for_lack_of_room_for_a_probe(start, monkeypatch):
    mirror = await start()
    mirror.outcome = ProbeOutcome.FOUND
    await mirror.add(OLD)
    monkeypatch.setattr(shared_probes, "MAX_PROBES", 0)

    assert await mirror.resolve() == DEFERRED
