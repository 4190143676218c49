import trio

from fakes.memory_peers import MemoryRouter
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.registry.resolve.scope import ManifestScope


class UnreachableOwners:
    lookups = 0

    def own(self, key):
        return None

    async def lookup(self, key):
        self.lookups += 1
        await trio.sleep(1.25)


async def test_lookups_that_time_out_are_retried_only_once(autojump_clock):
    facts = UnreachableOwners()
    scope = ManifestScope(facts, MemoryRouter(), lambda _: False)

    assert not await scope.allows_with_retries(
        Reference.parse("registry.test/app:v1"), Digest.of(b"manifest")
    )
    assert facts.lookups == 5
