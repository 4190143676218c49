import json
from pathlib import Path

import pytest
import trio

from integration.routing.lookup.nodes import LookupNode, Nodes, until_true, wall_time
from lab.process import WAIT_TIMEOUT
from spegel_gossip.diagnostics.key_report import KeyReport
from spegel_gossip.interfaces.content import BlobAdded, TagChanged
from spegel_gossip.interfaces.routing import NoHolderError
from spegel_gossip.membership.declarations.table import PURGE, Topic
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName

TAG = TagName("docker.io", "library/nginx", "1.27")
ALIAS = TagName("docker.io", "library/nginx", "stable")
OLD, NEW = Digest.of(b"old"), Digest.of(b"new")
DAY = 86_400


async def pulled(node: LookupNode, digest: Digest, tag: TagName = TAG) -> None:
    """Have a node pull an image from upstream, as its mirror answered 404."""
    node.confirm(tag, digest)
    await node.lookup.on_content(BlobAdded(digest, 500))
    target = Descriptor(digest, 500, "application/vnd.oci.image.manifest.v1+json")
    await node.lookup.on_content(TagChanged(tag, target, updated_at=0.0))


async def next_millisecond() -> None:
    """Wait until a confirmation would be later than the latest purge."""
    await trio.sleep(0.002)


async def until_named(node: LookupNode, digest: Digest | None, tag: TagName = TAG) -> None:
    with trio.fail_after(WAIT_TIMEOUT):
        while True:
            try:
                found = (await node.lookup.lookup_tag(tag)).digest
            except NoHolderError:
                found = None
            if found == digest:
                return
            await trio.sleep(0.02)


async def test_a_purged_tag_does_not_resolve_until_it_is_pulled_again(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await pulled(a, OLD)
    await until_named(c, OLD)

    view = await b.purge(TAG)

    assert (view["members"], view["told"]) == (3, 3)
    for node in (a, b, c):
        await until_named(node, None)
    assert a.lookup.tag_observed_at(TAG, OLD) is None, "what is here is not answered with either"
    await next_millisecond()
    await pulled(c, NEW)
    await until_named(a, NEW)
    assert (c.lookup.tag_observed_at(TAG, NEW) or 0) > view["at"]


async def test_a_purge_covers_a_confirmation_that_is_dated_in_the_future(nodes: Nodes) -> None:
    a, b, _ = await nodes.three()
    await pulled(a, OLD)
    a.confirm(TAG, OLD, ahead=3_600)
    await until_named(b, OLD)

    await b.purge(TAG)

    assert a.lookup.tag_observed_at(TAG, OLD) is None
    await until_named(b, None)


async def test_an_unresponsive_member_is_counted_as_unacknowledged(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await pulled(a, OLD)
    await until_named(b, OLD)
    c.scope.cancel()

    view = await a.purge(TAG)

    assert (view["members"], view["told"]) == (3, 2)


@pytest.mark.parametrize("skew", [-2 * DAY, 2 * DAY])
async def test_a_purge_takes_effect_now_although_its_node_has_a_wrong_clock(nodes: Nodes, skew: int) -> None:
    a, b = await nodes.make("a"), await nodes.make("b")
    wrong = await nodes.make("wrong", clock=lambda: wall_time() + skew)
    a.meets(b, wrong)
    b.meets(wrong)
    await pulled(a, OLD)
    await until_named(b, OLD)

    await wrong.purge(TAG)

    assert a.lookup.tag_observed_at(TAG, OLD) is None
    await until_named(b, None)
    wrong.scope.cancel()
    a.buries(wrong)
    b.buries(wrong)
    await next_millisecond()
    await pulled(b, NEW)
    await until_named(a, NEW)


@pytest.mark.parametrize("starter", ["returning", "informed"])
async def test_an_exchange_from_either_side_brings_a_missed_purge(
    nodes: Nodes, nursery, starter: str
) -> None:
    informed, returning = await nodes.make("informed"), await nodes.make("returning")
    await pulled(returning, OLD)
    await informed.purge(TAG)
    informed.meets(returning)

    nursery.start_soon((informed if starter == "informed" else returning).declarations.run)

    await until_true(lambda: returning.lookup.tag_observed_at(TAG, OLD) is None)
    assert "returning" not in (await returning.lookup.poll_owners(TAG)).holders


async def test_the_record_of_a_member_that_misses_a_purge_is_ignored(nodes: Nodes) -> None:
    new, old = await nodes.make("new"), await nodes.make("old", hears_declarations=False)
    new.meets(old)
    tags = [TagName("docker.io", "library/nginx", str(number)) for number in range(20)]
    await until_true(lambda: len(new.owners(TAG)) == 2)
    tag = next(tag for tag in tags if new.owners(tag)[0] == "old")
    await pulled(old, OLD, tag)
    await until_named(new, OLD, tag)

    view = await new.purge(tag)

    assert (view["members"], view["told"]) == (2, 1)
    with pytest.raises(NoHolderError):
        await new.lookup.lookup_tag(tag)


async def test_a_purge_of_an_invalid_name_is_harmless(nodes: Nodes) -> None:
    a, _, _ = await nodes.three()

    receipt = await a.declarations.declare(Topic(PURGE, "not a tag"), DAY)

    assert receipt.told == ["a", "b", "c"]


async def test_two_tags_of_one_digest_are_purged_apart(nodes: Nodes) -> None:
    a, b, _ = await nodes.three()
    await pulled(a, OLD)
    await pulled(a, OLD, ALIAS)
    await until_named(b, OLD, ALIAS)

    await b.purge(TAG)

    await until_named(b, None)
    await until_named(b, OLD, ALIAS)


async def test_conflicting_digests_are_shown_newest_first(nodes: Nodes) -> None:
    a, b, c = await nodes.three()
    await pulled(a, OLD)
    await until_named(c, OLD)
    await pulled(b, NEW)
    await until_named(c, NEW)

    report = KeyReport(await c.lookup.poll_owners(TAG), None)

    assert [(one["digest"], *one["holders"]) for one in report.namings()] == [
        (str(NEW), "b"),
        (str(OLD), "a"),
    ]
    assert report.digest == NEW
    for node in (a, b, c):
        await until_named(node, NEW)
        poll = await node.lookup.poll_owners(TAG)
        assert (poll.holders, poll.total) == (["b"], 1)


async def test_observations_and_purges_survive_a_restart(nodes: Nodes, tmp_path: Path) -> None:
    first = await nodes.make("a", state_dir=tmp_path)
    await pulled(first, OLD)
    await pulled(first, OLD, ALIAS)
    observed_at = first.lookup.tag_observed_at(TAG, OLD)
    await first.purge(ALIAS)
    first.scope.cancel()
    await until_true((tmp_path / "facts.json").exists)

    again = await nodes.make("a", boot=2, state_dir=tmp_path)

    assert observed_at
    assert again.lookup.tag_observed_at(TAG, OLD) == observed_at
    assert again.lookup.tag_observed_at(TAG, NEW) == 0.0
    assert again.lookup.tag_observed_at(ALIAS, OLD) is None


async def test_the_purges_that_an_older_release_saved_stay_in_effect(
    nodes: Nodes, nursery, tmp_path: Path
) -> None:
    hour_ago_ms = 1000 * int(wall_time() - 3600)
    purged = [[str(TAG), hour_ago_ms], [str(ALIAS), hour_ago_ms - 1000 * DAY]]
    (tmp_path / "tags.json").write_text(json.dumps({"observed": [], "purged": purged}))
    first = await nodes.make("a", state_dir=tmp_path)
    nursery.start_soon(first.declarations.run)
    await until_true((tmp_path / "declarations.json").exists)
    (tmp_path / "tags.json").unlink()

    again = await nodes.make("a", boot=2, state_dir=tmp_path)

    assert [(one.topic.subject, one.version) for one in again.declarations.in_effect()] == [
        (str(TAG), hour_ago_ms)
    ]
    assert again.lookup.tag_observed_at(TAG, OLD) is None


@pytest.mark.parametrize("content", [b"", b"[]", b"{", b'{"observed": [["x"]], "purged": []}', b"\xff" * 100])
async def test_a_corrupt_state_file_is_ignored(nodes: Nodes, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "tags.json").write_bytes(content)
    node = await nodes.make("a", state_dir=tmp_path)
    assert node.lookup.tag_observed_at(TAG, OLD) == 0.0
