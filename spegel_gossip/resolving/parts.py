"""Builds the resolver, and the parts that it shares with the endpoint and the diagnostics."""

from collections.abc import Sequence
from dataclasses import dataclass

from spegel_gossip.ledger.attempts import Attempts
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import Reference
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.choice import Chooser
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.entitlements import Entitlements
from spegel_gossip.resolving.grants import Grants
from spegel_gossip.resolving.outages.witnesses import AskWitnesses
from spegel_gossip.resolving.prediction import Predictor
from spegel_gossip.resolving.report import RegistryReporter
from spegel_gossip.resolving.requested import RequestedBlobs
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.resolving.upstreams import Upstreams


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolverParts:
    """For the code that wires a node, which gives each user only the parts that it needs."""

    resolver: Resolver
    config: RegistryConfig
    catalog: Catalog
    upstreams: Upstreams
    grants: Grants
    requested: RequestedBlobs
    predictor: Predictor
    report: RegistryReporter


async def _no_witnesses(_name: Reference, _digest: Digest) -> Sequence[Digest | None]:
    return ()


def make_resolver(
    *,
    catalog: Catalog,
    upstreams: Upstreams,
    ask_witnesses: AskWitnesses = _no_witnesses,
    filters: ContentFilter,
    config: RegistryConfig,
) -> ResolverParts:
    """`catalog` knows the cluster's images, and `upstreams` the state of the registries."""
    probes = upstreams.probes
    attempts = Attempts(
        sees_manifests=catalog.pull_sources is not None,
        is_writing=lambda digest: digest in catalog.store.partials(),
    )
    requested = RequestedBlobs(
        attempts=attempts,
        send_probe=probes.raw_probe,
        filters=filters,
        config=config,
        unix_ms=catalog.unix_ms,
    )
    chooser = Chooser(catalog, probes.access, config, upstreams.refresh)
    grants = Grants(catalog.facts, catalog.cluster_ms)
    entitlements = Entitlements(probes.access, grants)
    predictor = Predictor(chooser, entitlements)
    resolver = Resolver(
        catalog=catalog,
        upstreams=upstreams,
        chooser=chooser,
        predictor=predictor,
        entitlements=entitlements,
        grants=grants,
        attempts=attempts,
        requested=requested,
        ask_witnesses=ask_witnesses,
        filters=filters,
        config=config,
    )
    return ResolverParts(
        resolver=resolver,
        config=config,
        catalog=catalog,
        upstreams=upstreams,
        grants=grants,
        requested=requested,
        predictor=predictor,
        report=RegistryReporter(probes, upstreams, attempts, catalog.unix_ms),
    )
