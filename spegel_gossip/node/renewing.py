"""Connects the renewal of manifests to what the resolver knows about a registry."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from spegel_gossip.endpoint.renewals import Renewals, RenewalTimes
from spegel_gossip.endpoint.resolve.decision import Origin, Situation
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference, normalize_registry
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.probes.results import EndpointsOf, ProbeOutcome, ProbeResult

_DOCKER_DOMAINS: Final = (".docker.io", ".docker.com")
"""Docker Hub has several names in these, such as `registry-1.docker.io` and `registry.hub.docker.com`."""


def make_renewals(schedule: RenewalTimes, resolver: Resolver, endpoints_of: EndpointsOf) -> Renewals:
    async def is_left_out(registry: str) -> bool:
        hosts = await endpoints_of(registry)
        host = _responding_host(hosts, resolver.upstreams.latest_result(normalize_registry(registry)))
        return host is None or f".{urlsplit(host.url).hostname}".rstrip(".").endswith(_DOCKER_DOMAINS)

    return Renewals(schedule, partial(_can_use_registry, resolver), is_left_out)


def _responding_host(hosts: Sequence[RegistryEndpoint], latest: ProbeResult) -> RegistryEndpoint | None:
    """Return the first host that the latest probe has not passed over for a later one.

    Probes of tags skip a host that only serves downloads, so they say nothing about it.
    """
    for position, host in enumerate(hosts, 1):
        if not (host.can_resolve_tags and latest.endpoint in hosts[position:]):
            return host
    return None


def _can_use_registry(resolver: Resolver, name: Reference) -> bool:
    """Return whether the registry has resolved the pull of a manifest, and has not failed lately.

    Probes that always fail, as behind a proxy that only containerd knows, say nothing about the registry.
    """
    known = resolver.upstreams.recall(name, Situation(policy=ResolvePolicy.FALLBACK, origin=Origin.PULLED))
    if name.digest is None or resolver.blobs.lacks_registry(name.digest) or known.is_declared_down:
        return False
    if known.are_probes_blocked or not known.furthest:
        return True
    if (failure := known.earlier) is None:
        return not resolver.upstreams.is_slow_to_fail(name)
    return failure.outcome is not ProbeOutcome.THROTTLED and failure.contact >= known.furthest
