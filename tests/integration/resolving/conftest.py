import time
from contextlib import ExitStack

import pytest
import trio

from fakes.memory_peers import MemoryFetcher
from integration.net.wire.endpoints import make_keyring
from integration.resolving.mirrors import HOUR, MirrorUnderTest
from integration.routing.lookup.nodes import Nodes
from spegel_gossip.oci.resolve_policy import ResolvePolicies
from spegel_gossip.resolving import upstreams
from spegel_gossip.resolving.config import RegistryConfig

FALLBACK = ResolvePolicies.parse([".=fallback"])


@pytest.fixture
async def fetcher(nursery):
    return MemoryFetcher(nursery)


@pytest.fixture
async def start(fetcher, virtual_time, monkeypatch):
    """Return a function that starts a mirror, which joins the mirrors that are already running.

    The registry demands a login, so the policy is `fallback` unless a test sets one.
    """
    monkeypatch.setattr(upstreams, "RATE_WINDOW", 0)
    began_at, mirrors = time.time() - HOUR, []

    def wall_clock():
        virtual_time.jump(0.002)  # No two events share a millisecond.
        return began_at + trio.current_time()

    with ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            nodes = Nodes(nursery, stack, make_keyring())

            async def start(name="a", *, state_dir=None, resolve_policies=FALLBACK, **config):
                node = await nodes.make(name, state_dir=state_dir, policies=resolve_policies)
                node.meets(*(one.node for one in mirrors if not one.node.scope.cancel_called))
                mirror = MirrorUnderTest(
                    node, fetcher, wall_clock, RegistryConfig(resolve_policies=resolve_policies, **config)
                )
                nursery.start_soon(mirror.resolver.run)
                await nursery.start(mirror.server.run)
                mirrors.append(mirror)
                return mirror

            yield start
            nursery.cancel_scope.cancel()
