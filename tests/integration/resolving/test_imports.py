"""When the cluster resolves the name of an image that was imported on a node."""

from integration.resolving.mirrors import ARM, DEFERRED, NAME, NEW, OLD, OUTAGE_REPORTED, SOURCE
from integration.routing.lookup.nodes import until_true
from spegel_gossip.interfaces.content import ImageRemoved
from spegel_gossip.interfaces.facts import FactKey, FactKind
from spegel_gossip.probes.results import ProbeOutcome


async def test_a_copy_of_an_import_is_an_import_and_a_newer_import_wins(start):
    holder, other = await start("holder"), await start("other")
    holder.is_declared = other.is_declared = True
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


async def test_an_import_replaces_a_missed_pull_only_in_an_outage(start):
    mirror = await start()
    await mirror.add(OLD, SOURCE)
    await mirror.add(NEW)

    assert await mirror.resolve() == DEFERRED
    mirror.outcome = ProbeOutcome.NOT_FOUND
    assert await mirror.retry() == DEFERRED
    mirror.outcome = ProbeOutcome.FAILED
    assert await mirror.retry() == NEW.root.digest
