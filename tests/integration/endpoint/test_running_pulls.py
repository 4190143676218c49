"""Which connections keep their downloads when the entry's key is replaced."""

from dataclasses import replace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from spegel_gossip.endpoint.running_pulls import RunningPulls
from spegel_gossip.net.channel import Channel
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.hosts.exposure import hidden_certificate
from spegel_gossip.pullpath.hosts.key import EntryKey
from spegel_gossip.swim.address import Address

FIRST = Reference("r.test", "team/app", None, Digest.of(b"first"))
NEXT = replace(FIRST, digest=Digest.of(b"next"))


class Node:
    def __init__(self, directory):
        self.key = EntryKey(Address("127.0.0.1", 21500))
        self.file = directory / "_default/hosts.toml"
        self.file.parent.mkdir()
        self.write()
        self.pulls = RunningPulls(self._hidden_key)
        self.searching = trio.Lock()

    def write(self):
        self.file.write_text(self.key.pem)
        self.file.chmod(0o600)

    def repair(self):
        self.key.replace()
        self.write()

    async def download(self):
        channel = Channel(None)
        channel.certificate = self.key.certificate
        self.pulls.record(channel, FIRST)
        await wait_all_tasks_blocked()
        return channel

    async def _hidden_key(self):
        found = hidden_certificate(self.key, [self.file.parent.parent])
        async with self.searching:
            return found


@pytest.fixture
async def node(tmp_path, nursery):
    node = Node(tmp_path)
    nursery.start_soon(node.pulls.run)
    return node


async def test_only_a_connection_from_before_the_exposure_goes_on_and_only_in_its_repository(node):
    before = await node.download()
    node.file.chmod(0o644)
    reader = await node.download()
    node.repair()
    await node.download()

    assert [node.pulls.is_continued_by(one, NEXT) for one in (before, reader)] == [True, False]
    for other in (replace(NEXT, repository="team/other"), replace(NEXT, registry="other.test")):
        assert not node.pulls.is_continued_by(before, other)


@pytest.mark.parametrize("is_repaired", [False, True])
async def test_a_search_does_not_count_for_a_connection_that_came_after_its_start(node, is_repaired):
    async with node.searching:
        before = await node.download()
        node.file.chmod(0o644)
        reader = await node.download()
        if is_repaired:
            node.repair()
    await wait_all_tasks_blocked()

    assert [node.pulls.is_continued_by(one, NEXT) for one in (before, reader)] == [True, False]
