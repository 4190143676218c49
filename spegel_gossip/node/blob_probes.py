"""Probes a registry for a late pull, and decides how long the pull waits for the result."""

import math
from typing import Final

import trio

from spegel_gossip.probes.results import NO_RESULT, Contact, ProbeKind, ProbeResult
from spegel_gossip.probes.sample import SAMPLE_BYTES
from spegel_gossip.resolving.requested import RequestedBlobs
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.swarm.estimate import PATIENCE
from spegel_gossip.swarm.pulls import BlobProbe
from spegel_gossip.transfer.swarm import BlobAccess

PROBE_TIMEOUT: Final = 0.5
"""Seconds for which a late pull waits for a probe of the registry's blob store."""

HANDSHAKE_TIMEOUT: Final = 3.0
"""Seconds for which a timed probe may connect, if an earlier one has. A full link delays packets."""

RESPONSE_ROUND_TRIPS: Final = 4
"""TCP's handshake takes one, that of TLS up to two, and the request one."""


async def probe_registry(requested: RequestedBlobs, upstreams: Upstreams, probe: BlobProbe) -> BlobAccess:
    """In doubt, trust only a registry that has just resolved the image."""
    if requested.lacks_registry(probe.digest):
        return BlobAccess(await requested.is_served_upstream(probe.digest))
    if probe.is_timed:
        return await _time_registry(requested, upstreams, probe)
    progress = [NO_RESULT]
    with trio.move_on_after(PROBE_TIMEOUT):
        return _access(await requested.probe(probe.digest, ProbeKind.BLOB, progress.append))
    return _access(progress[-1])


async def _time_registry(requested: RequestedBlobs, upstreams: Upstreams, probe: BlobProbe) -> BlobAccess:
    """Wait for a probe while it makes progress, because a download would have to wait just as long."""
    started_at = trio.current_time()
    contact = Contact.NONE
    latest = NO_RESULT

    def on_progress(so_far: ProbeResult) -> None:
        nonlocal contact, latest
        latest = so_far
        if so_far.contact > contact:
            contact, handshake = so_far.contact, trio.current_time() - started_at
            first_response = PROBE_TIMEOUT + RESPONSE_ROUND_TRIPS * handshake
            is_waiting = contact is Contact.CONNECTED
            scope.deadline = started_at + (min(first_response, PATIENCE) if is_waiting else PATIENCE)

    has_connected = upstreams.distance(probe.pull.upstream.registry) > 0
    with trio.move_on_after(HANDSHAKE_TIMEOUT if has_connected else PROBE_TIMEOUT) as scope:
        return _access(await requested.probe(probe.digest, ProbeKind.SAMPLE, on_progress))
    rate = SAMPLE_BYTES / PATIENCE if contact >= Contact.RESPONDED else math.inf
    return BlobAccess(_may_serve(latest), rate)


def _access(result: ProbeResult | None) -> BlobAccess:
    return BlobAccess() if result is None else BlobAccess(_may_serve(result), result.rate)


def _may_serve(result: ProbeResult) -> bool:
    """Return False after a server error or a rate limit, unless another host has connected and may respond.

    A cache's error must count before the probe ends, because a firewall may drop the packets to the registry.
    """
    if any(host.is_pending and host.contact > Contact.NONE for host in result.hosts):
        return True
    return result.status < 500 and result.status != 429
