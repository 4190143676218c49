"""Facts on a real directory: which ones a full table evicts, and how they reach the holders of an image."""

import json

import msgpack
import pytest
import trio
from msgspec.structs import replace

from integration.routing.lookup.nodes import until_true
from spegel_gossip.interfaces.facts import Fact, FactKey, FactKind
from spegel_gossip.interfaces.messages import encode
from spegel_gossip.interfaces.routing import Purge
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.routing.lookup import facts as facts_module
from spegel_gossip.routing.lookup.fact_sharing import FACTS_PATH, FactExchange, SharedFact

REPOSITORY = "registry.test/app"
TAG = f"{REPOSITORY}:stable"
OLD, NEW = Digest.of(b"old"), Digest.of(b"new")
CONFIRMED = FactKey(FactKind.CONFIRMED, TAG)
PUBLIC = FactKey(FactKind.PUBLIC, f"{REPOSITORY} at https://registry.test/v2")
PRIVATE = FactKey(FactKind.PRIVATE, REPOSITORY)


@pytest.fixture(autouse=True)
def _small_table(monkeypatch):
    monkeypatch.setattr(facts_module, "MAX_DURABLE_FACTS", 2)


def churn(facts, kind):
    for number in range(3):
        facts.publish(FactKey(kind, f"registry.test/ci:{number}"), Fact(9))


@pytest.mark.parametrize("kind", [kind for kind in FactKind if kind.is_durable])
async def test_a_fact_is_evicted_only_after_its_last_image_has_gone(nodes, kind):
    facts, key = (await nodes.make("a")).lookup.facts, FactKey(kind, TAG)
    facts.publish(key, Fact(1))
    facts.hold(TAG)
    facts.hold(TAG)
    for expected in (Fact(1), None):
        facts.release(TAG)
        churn(facts, kind)
        assert facts.known(key) == expected
        with trio.fail_after(20):  # The directory learns of an eviction a moment later.
            while await facts.lookup(key) != expected:  # noqa: ASYNC110
                await trio.sleep(0.01)


async def test_a_repository_does_not_become_public_by_an_eviction(nodes):
    facts = (await nodes.make("a")).lookup.facts
    facts.publish(PUBLIC, Fact(1))
    facts.publish(PRIVATE, Fact(2))

    churn(facts, FactKind.PRIVATE)

    assert facts.known(PUBLIC) is None


async def test_all_kinds_share_one_limit_and_the_largest_kind_loses_its_oldest_fact(nodes, monkeypatch):
    monkeypatch.setattr(facts_module, "MAX_UNHELD_FACTS", 2, raising=False)
    facts = (await nodes.make("a")).lookup.facts
    facts.hold(TAG)
    for key in (CONFIRMED, PRIVATE):
        facts.publish(key, Fact(1))

    churn(facts, FactKind.GRANTED)

    assert facts.topics() == [TAG, REPOSITORY, "registry.test/ci:2"]
    assert facts.known(CONFIRMED) == Fact(1)


async def test_saved_facts_and_copies_wait_for_the_store_to_list_its_images(nodes, tmp_path):
    rows = [["confirmed", f"registry.test/app:v{number}", 1, str(OLD)] for number in range(4)]
    saved = {"facts": rows, "copies": [["confirmed", TAG, 2, str(NEW)]]}
    (tmp_path / "facts.json").write_text(json.dumps(saved))
    facts = (await nodes.make("a", state_dir=tmp_path)).lookup.facts

    churn(facts, FactKind.CONFIRMED)
    facts.hold(rows[0][1])
    facts.release_restored()

    assert [row[1][-2:] for row in rows if facts.own(FactKey(FactKind.CONFIRMED, row[1]))] == ["v0", "v3"]
    assert (facts.own(CONFIRMED), facts.known(CONFIRMED)) == (None, Fact(2, NEW))


IMAGE = f"{REPOSITORY} logins {OLD}"
GRANT = FactKey(FactKind.GRANTED, f"{IMAGE} at {NEW}")
KEEPS_GRANTS = [
    ([], False),
    (["/other=login"], False),
    (["/app=fallback", ".=login"], False),
    ([":edge$=login"], False),
    (["/app$=login"], True),
    ([":stable$=login"], True),
]


@pytest.mark.parametrize("table", ["facts", "copies"])
@pytest.mark.parametrize(("rules", "is_kept"), KEEPS_GRANTS)
async def test_a_saved_grant_expires_unless_its_image_has_the_policy_login(
    nodes, tmp_path, table, rules, is_kept
):
    saved = {"facts": [], "copies": [["confirmed", TAG, 2, str(OLD)]]}
    saved[table].insert(0, ["granted", GRANT.subject, 1, str(OLD)])
    (file := tmp_path / "facts.json").write_text(json.dumps(saved))

    facts = (await nodes.make("a", state_dir=tmp_path, policies=ResolvePolicies.parse(rules))).lookup.facts
    with trio.move_on_after(0):  # The table saves its changes when it is cancelled.
        await facts.state_file.run()

    assert (await facts.lookup(GRANT) is not None, GRANT.subject in file.read_text()) == (is_kept, is_kept)
    assert TAG in file.read_text()


@pytest.mark.parametrize(("rules", "is_kept"), KEEPS_GRANTS)
async def test_a_node_copies_a_grant_only_under_the_policy_login(nodes, rules, is_kept):
    a, b = await nodes.make("a"), await nodes.make("b", policies=ResolvePolicies.parse(rules))
    a.meets(b)
    b.lookup.facts.hold(IMAGE)
    b.lookup.facts.publish(CONFIRMED, Fact(2, OLD))
    later = FactKey(FactKind.PRIVATE, IMAGE)

    for key in (GRANT, later):
        a.lookup.facts.publish(key, Fact(1))

    await until_true(lambda: b.lookup.facts.known(later))
    assert (b.lookup.facts.known(GRANT) is not None) == is_kept


async def test_a_move_reaches_more_holders_than_a_lookup_lists_and_nobody_else(nodes):
    mover, bystander, *holders = everybody = [await nodes.make(f"n{number}") for number in range(9)]
    for at, node in enumerate(everybody):
        node.meets(*everybody[:at])
    for node in holders:
        node.lookup.facts.hold(TAG)

    mover.lookup.facts.publish(CONFIRMED, Fact(2, NEW))

    await until_true(lambda: all(node.lookup.facts.known(CONFIRMED) == Fact(2, NEW) for node in holders))
    await bystander.lookup.facts.lookup(CONFIRMED)
    assert bystander.lookup.facts.known(CONFIRMED) is None


async def test_the_followers_of_a_full_topic_agree_on_its_newest_facts(nodes):
    a, b, _ = await nodes.three()
    limit, tables = facts_module.MAX_FACTS_PER_TOPIC, (a.lookup.facts, b.lookup.facts)
    entries = [(FactKey(FactKind.PUBLIC, f"{TAG} at {number}"), Fact(number)) for number in range(limit + 9)]
    for facts in tables:
        facts.hold(TAG)

    for key, fact in entries:
        tables[fact.version % 2].publish(key, fact)

    await until_true(lambda: all(facts.shared(TAG) == entries[-limit:] for facts in tables))


async def test_a_purged_image_stays_purged_after_the_purge_has_expired(nodes, monkeypatch):
    facts, held = (await nodes.make("a")).lookup.facts, FactKey(FactKind.HELD, TAG)
    facts.publish(held, Fact(2, OLD))
    with monkeypatch.context() as patch:
        patch.setattr(facts, "_purge_of", {TAG: Purge(100, 100, 100)}.get)
        facts.withdraw_purged(TAG)

    facts.publish(held, Fact(2, OLD))  # as after a restart
    facts.publish(CONFIRMED, Fact(101, OLD))

    assert (facts.own(held), facts.own(CONFIRMED)) == (None, Fact(101, OLD))


async def test_an_exchange_takes_only_valid_news_of_shared_kinds(nodes):
    a, b, _ = await nodes.three()
    b.lookup.facts.hold(TAG)
    news = SharedFact("confirmed", TAG, 2, str(NEW))
    others = [{"kind": "local"}, {"kind": "later"}, {"digest": "?", "version": 3}, {"version": 1}]
    message = FactExchange(TAG, (news, *(replace(news, **change) for change in others)))

    garbage, response = [
        await a.client.call(a.lookup.peer("b"), "POST", FACTS_PATH, body=body)
        for body in (b"?", encode(message))
    ]

    assert garbage.status == 400
    assert msgpack.unpackb(response.body) == [TAG, [["confirmed", TAG, 2, str(NEW)]]]
    assert b.lookup.facts.known(FactKey(FactKind.LOCAL, TAG)) is None
