"""A late pull stays with its peers unless the registry or a cache would send the blob."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.node.blob_probes import probe_registry
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.all_hosts import combine_hosts
from spegel_gossip.probes.one_host import pending_at
from spegel_gossip.probes.results import Contact, ProbeOutcome, ProbeResult
from spegel_gossip.swarm.pulls import BlobProbe
from spegel_gossip.swarm.state import Upstream

SERVES = ProbeResult(ProbeOutcome.FOUND, "", Contact.CONNECTED, status=206)
NEEDS_LOGIN = replace(SERVES, outcome=ProbeOutcome.DENIED, status=401)
LIMITS = replace(SERVES, outcome=ProbeOutcome.THROTTLED, status=429)
FAILS = replace(SERVES, outcome=ProbeOutcome.FAILED, status=502)
DROPS_PACKETS = pending_at(RegistryEndpoint("https://registry.test/v2"))
IS_SLOW = replace(DROPS_PACKETS, contact=Contact.CONNECTED)


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(
    ("hosts", "is_serving"),
    [
        ([SERVES], True),
        ([NEEDS_LOGIN], True),
        ([DROPS_PACKETS], True),
        ([LIMITS], False),
        ([FAILS], False),
        ([LIMITS, SERVES], True),
        ([LIMITS, IS_SLOW], True),
        ([LIMITS, DROPS_PACKETS], False),
        ([FAILS, DROPS_PACKETS], False),
    ],
)
async def test_an_error_or_a_rate_limit_is_not_serving(hosts, is_serving, is_timed, autojump_clock):
    result = combine_hosts(hosts, has_cache=len(hosts) > 1)

    async def probe(_digest, _kind, on_progress=lambda _: None):
        on_progress(result)
        if result.is_pending:
            await trio.sleep_forever()
        return result

    requested = SimpleNamespace(lacks_registry=lambda _: False, probe=probe)
    upstreams = SimpleNamespace(distance=lambda _: 0.01)
    pull = SimpleNamespace(upstream=Upstream("registry.test", "app"))

    access = await probe_registry(requested, upstreams, BlobProbe(pull, Digest.of(b"layer"), is_timed))

    assert access.is_serving == is_serving
