import json

import pytest

from integration.routing.lookup.nodes import until_true, wall_time
from spegel_gossip.membership.declarations.saved import end_saved_declarations
from spegel_gossip.membership.declarations.table import PAUSE, PURGE, Topic, outage_of
from spegel_gossip.net.wire.keyring import KEY_BYTES, Keyring

OLD, NEW = b"o" * KEY_BYTES, b"n" * KEY_BYTES


@pytest.mark.parametrize(
    ("keys", "cluster", "is_paused"),
    [((OLD,), "test", True), ((NEW, OLD), "test", True), ((NEW,), "test", False), ((OLD,), "renamed", False)],
)
async def test_a_pause_outlasts_a_key_rotation_but_not_a_new_installation(
    nodes, tmp_path, keys, cluster, is_paused
):
    first = await nodes.make("a", state_dir=tmp_path, keyring=Keyring((OLD,)))
    await first.declarations.declare(PAUSE, None)
    await first.declarations.declare(Topic(PURGE, "r.test/app:v1"), 60)

    again = await nodes.make("a", state_dir=tmp_path, keyring=Keyring(keys), cluster=cluster)

    assert again.declarations.is_paused() == is_paused
    assert again.declarations.purge_of("r.test/app:v1") is not None


async def test_an_uninstall_ends_a_pause_and_an_outage_but_not_a_purge(nodes, tmp_path):
    first = await nodes.make("a", state_dir=tmp_path)
    for topic in (PAUSE, outage_of("r.test"), Topic(PURGE, "r.test/app:v1")):
        await first.declarations.declare(topic, None if topic == PAUSE else 3_600)

    ended = [end_saved_declarations(tmp_path) for _ in range(2)]
    again = await nodes.make("a", state_dir=tmp_path)

    assert [[one.topic for one in each] for each in ended] == [[outage_of("r.test"), PAUSE], []]
    assert [one.topic.kind for one in again.declarations.in_effect()] == [PURGE]


async def test_an_expired_outage_stays_expired_on_a_lone_node_whose_clock_goes_back(nodes, nursery, tmp_path):
    first, file = await nodes.make("a", state_dir=tmp_path), tmp_path / "declarations.json"
    await first.declarations.declare(outage_of("r.test"), 0.3)
    nursery.start_soon(first.declarations.run)
    await until_true(lambda: json.loads(file.read_bytes())["declarations"][0][4] >= 0.3)

    again = await nodes.make("a", state_dir=tmp_path, clock=lambda: wall_time() - 3_600)

    assert not again.declarations.has_outage("r.test")
