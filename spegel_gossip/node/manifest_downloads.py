"""Connects the renewal of manifests to hosts.toml and to the swarm."""

from __future__ import annotations

from collections.abc import Sequence

from spegel_gossip.endpoint.manifest_downloads import ManifestDownloads
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import normalize_registry
from spegel_gossip.probes.results import Contact, EndpointsOf, ProbeOutcome, ProbeResult, is_docker_hub
from spegel_gossip.transfer.swarm import Swarm


def make_manifest_downloads(resolver: Resolver, endpoints_of: EndpointsOf, swarm: Swarm) -> ManifestDownloads:
    async def is_left_out(registry: str) -> bool:
        latest = resolver.upstreams.latest_result(normalize_registry(registry))
        return not gets_renewals(await endpoints_of(registry), latest)

    return ManifestDownloads(resolver, is_left_out, swarm.manifest_declined)


def gets_renewals(hosts: Sequence[RegistryEndpoint], latest: ProbeResult) -> bool:
    """Return whether a host other than Docker Hub would respond. `latest` is the latest probe's result."""
    host = _responding_host(hosts, latest)
    return host is not None and not is_docker_hub(host)


def _responding_host(hosts: Sequence[RegistryEndpoint], latest: ProbeResult) -> RegistryEndpoint | None:
    """Return the first host that the latest probe has not passed over for a later one.

    A firewall's response does not count as the later host's. A host that demands a login may still serve
    containerd. Probes of tags skip a host that only serves downloads, so they say nothing about it.
    """
    has_answer = latest.outcome.is_answer or latest.outcome is ProbeOutcome.THROTTLED
    responder = latest.endpoint if has_answer and latest.contact >= Contact.RESPONDED else None
    may_serve = {one.endpoint for one in latest.hosts if one.outcome <= ProbeOutcome.INCONCLUSIVE}
    for position, host in enumerate(hosts, 1):
        if host in may_serve or not (host.can_resolve_tags and responder in hosts[position:]):
            return host
    return None
