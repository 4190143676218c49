"""Sets up the port for builds inside pods."""

import socket
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address
from typing import Final

import trio

from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.net.routes import IpAddress
from spegel_gossip.net.streaming.pump import Pump
from spegel_gossip.net.wire.server import PeerRequest
from spegel_gossip.node.assembly import Parts
from spegel_gossip.node.spares import Spares
from spegel_gossip.node.tasks import Supervisor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.pods import metrics
from spegel_gossip.pods.background import Background
from spegel_gossip.pods.bases import Bases
from spegel_gossip.pods.claims import Claims
from spegel_gossip.pods.feeds import Feeds
from spegel_gossip.pods.gate import Gate
from spegel_gossip.pods.images import PodImages
from spegel_gossip.pods.manifests import PodManifests
from spegel_gossip.pods.port import PodPort
from spegel_gossip.pods.public_registry import PublicRegistry
from spegel_gossip.pods.relay import ClaimServer
from spegel_gossip.pods.report import PodReport
from spegel_gossip.pods.sources import PartSources
from spegel_gossip.probes.results import PROBE_PATIENCE
from spegel_gossip.stores.containerd.copies.copier import ImageCopier

PROGRESS_TIMEOUT: Final = 3 * PROBE_PATIENCE
"""Seconds without a byte after which a response ends. A stalled download has been resumed by then."""


class Pods:
    def __init__(self, parts: Parts, listener: socket.socket, copier: ImageCopier, spares: Spares) -> None:
        config, history = parts.config, parts.swarm.engine.pulls.history
        self._background = background = Background(parts.swarm.measuring_cpu)
        registry = PublicRegistry(
            parts.pull_path.prober,
            background,
            lambda name: history.expected(name, trio.current_time()).per_blob,
        )
        claims = Claims(parts.lookup, parts.peer_client, parts.peer_server)
        sources = PartSources(parts.lookup, claims, parts.swarm)
        feeds = Feeds(sources, registry, background, parts.fetcher.reject)
        manifests = PodManifests(
            store=parts.store,
            repositories=parts.repositories,
            sources=sources,
            registry=registry,
            background=background,
        )
        self._bases = bases = Bases(
            copier=copier,
            spares=spares.store,
            room=spares.room,
            feeds=feeds,
            manifests=manifests,
            background=background,
            ttl=config.spare_ttl,
            is_registry_up=parts.upstreams.is_up,
            offer=parts.repositories.add_spare,
            stretched=parts.swarm.peers.stretched,
        )
        gate = Gate(
            resolver=parts.resolver,
            catalog=parts.catalog,
            upstreams=parts.upstreams,
            config=parts.registry_config,
            registry=registry,
            repositories=parts.repositories,
        )
        port = PodPort(
            listed=config.pod_images,
            pod_networks=config.pod_clients,
            node_addresses=partial(_node_addresses, parts),
            allows_image=config.content_filter.allows_image,
            policy_of=gate.policy_of,
            is_paused=parts.declarations.is_paused,
            images=PodImages(
                gate=gate,
                manifests=manifests,
                sources=sources,
                feeds=feeds,
                bases=bases,
                platform=parts.catalog.platform,
                wall_clock=parts.machine.wall_clock,
            ),
        )
        # A pump of its own, so that builds take none of the threads and buffers that pulls need.
        pump = Pump(progress_timeout=PROGRESS_TIMEOUT, drop_cache_above=config.drop_cache_above)
        ClaimServer(parts.peer_server, manifests, bases, pump, parts.upload_throttle)
        parts.peer_requested.connect(self._note_peer_use)
        self.server = RegistryServer(
            listener, port, health=parts.readiness.check, pump=pump, admits=port.admits, counts=metrics.counts
        )
        self.report = PodReport(
            address=config.pod_listen,
            port=port,
            bases=bases,
            gate=gate,
            registry=registry,
            access=parts.upstreams.probes.access,
        )

    async def start(self, tasks: Supervisor) -> None:
        tasks.start_soon("pod-downloads", self._background.run)
        tasks.start_soon("base-expiry", self._bases.expire)
        await tasks.start("pod-port", self.server.run)

    def _note_peer_use(self, request: PeerRequest) -> None:
        """A base stays while the builds on other nodes read it."""
        if (digest := Digest.parse_or_none(request.path.rpartition("/")[2])) is not None:
            self._bases.note_use(digest)


def _node_addresses(parts: Parts) -> Iterator[IpAddress]:
    if parts.config.host_address is not None:
        yield ip_address(parts.config.host_address)
    for member in parts.gossip.members():
        if member.is_live:
            yield from (ip_address(one.host) for one in member.record.addresses)
