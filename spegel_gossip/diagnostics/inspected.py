"""Declares the node components that the diagnostics package inspects."""

from dataclasses import dataclass

from spegel_gossip.config import NodeConfig
from spegel_gossip.diagnostics.checks import Readiness
from spegel_gossip.endpoint.keyless import KeylessAccess
from spegel_gossip.endpoint.manifest_downloads import ManifestDownloads
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.membership.declarations.driver import Declarations
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.resolving.catalog import Catalog
from spegel_gossip.resolving.config import RegistryConfig
from spegel_gossip.resolving.prediction import Predictor
from spegel_gossip.resolving.report import RegistryReporter
from spegel_gossip.resolving.resolver import Resolver
from spegel_gossip.resolving.upstreams import Upstreams
from spegel_gossip.routing.lookup.repositories import NodeRepositories
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.transfer.fetcher import PeerBlobFetcher
from spegel_gossip.transfer.swarm import Swarm
from spegel_gossip.util.findings import Diagnosis


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectedParts:
    """The running node's components, from which `Snapshots` and `Explainer` read their data."""

    config: NodeConfig
    store: ContentStore
    gossip: Gossip
    clock: ClusterClock
    declarations: Declarations
    lookup: Lookup
    registry: RegistryServer
    resolver: Resolver
    registry_config: RegistryConfig
    predictor: Predictor
    catalog: Catalog
    upstreams: Upstreams
    registry_report: RegistryReporter
    keyless: KeylessAccess
    manifest_downloads: ManifestDownloads
    readiness: Readiness
    fetcher: PeerBlobFetcher
    ledger: Ledger
    swarm: Swarm
    repositories: NodeRepositories
    diagnosis: Diagnosis
    """Collects the health check results of all components."""
