"""Builds a node's components in dependency order."""

from __future__ import annotations

import ipaddress
import random
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address

from spegel_gossip.config import NodeConfig
from spegel_gossip.config.values import Store
from spegel_gossip.diagnostics.checks import Readiness, plaintext_remedy
from spegel_gossip.diagnostics.inspected import InspectedParts
from spegel_gossip.diagnostics.pull_errors import DiagnosingPuller
from spegel_gossip.diagnostics.pull_proof import PullProof
from spegel_gossip.endpoint.clients import Client
from spegel_gossip.endpoint.content import ContentFinder
from spegel_gossip.endpoint.decline import Decliner
from spegel_gossip.endpoint.hooks import PullPreparation
from spegel_gossip.endpoint.host_port import HostPortGuard
from spegel_gossip.endpoint.mirror import Mirror
from spegel_gossip.endpoint.renewals import Renewals
from spegel_gossip.endpoint.resolve.resolver import Resolver
from spegel_gossip.endpoint.rules import RegistryConfig
from spegel_gossip.endpoint.server import RegistryServer
from spegel_gossip.errors import ConfigError
from spegel_gossip.interfaces.content import ContentStore, ContentStoreUnavailableError, local_manifest
from spegel_gossip.interfaces.pulling import ImagePuller
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.ledger.pulls import Ledger
from spegel_gossip.membership.clock import ClusterClock
from spegel_gossip.membership.declarations.driver import Declarations
from spegel_gossip.membership.discovery.seeds import NamedSeeds, Seeds, SeedSource
from spegel_gossip.membership.discovery.srv import SrvSeeds
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.membership.gossip.joining import MemberCache
from spegel_gossip.net.routes import default_gateways
from spegel_gossip.net.splice.pump import Pump
from spegel_gossip.net.wire.client import PeerClient
from spegel_gossip.net.wire.credentials import Credentials
from spegel_gossip.net.wire.datagrams import Datagrams
from spegel_gossip.net.wire.keyring import load_keyring
from spegel_gossip.net.wire.server import PeerServer
from spegel_gossip.net.wire.sockets import PeerSockets
from spegel_gossip.net.wire.tls import PeerTls
from spegel_gossip.node.advertising import AddressSelector
from spegel_gossip.node.ledger import LedgerListeners
from spegel_gossip.node.machine import Machine
from spegel_gossip.node.renewing import make_renewals
from spegel_gossip.node.resolution import (
    make_pull_path,
    make_resolver,
    make_second_opinion,
    watch_configuration,
)
from spegel_gossip.node.signals import AsyncSignal, Signal
from spegel_gossip.node.storage import make_keeper, settle_downloads
from spegel_gossip.node.tasks import TaskFailures
from spegel_gossip.node.transfers import make_transfers
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reach import Reach
from spegel_gossip.oci.reference import repository_of
from spegel_gossip.pullpath.containerd_config.checks import ConfigurationWatcher
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.renewal_schedule import RenewalSchedule
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.stores.containerd.copies.copier import ImageCopier
from spegel_gossip.stores.containerd.disk.pulls import PullSpace
from spegel_gossip.stores.containerd.store import ContainerdStore
from spegel_gossip.stores.layout.puller import LayoutPuller
from spegel_gossip.stores.layout.store import LayoutStore
from spegel_gossip.stores.layout.watcher import LayoutConfig
from spegel_gossip.stores.layout.writer import LayoutWriter
from spegel_gossip.swim.address import Address
from spegel_gossip.swim.config import SwimConfig
from spegel_gossip.swim.events import MembershipEvent
from spegel_gossip.swim.member import MemberRecord
from spegel_gossip.transfer.fetcher import CopyFetcher
from spegel_gossip.util.findings import Diagnosis
from spegel_gossip.version import __version__


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts(InspectedParts):
    """All components of a node, built but not yet started."""

    machine: Machine
    containerd: ContainerdStore | None
    """The same object as `store`, or None on a node that serves an image layout."""

    configuration: ConfigurationWatcher | None
    pull_space: PullSpace | None
    copier: ImageCopier | None
    address_selector: AddressSelector
    pull_proof: PullProof | None
    host_port_guard: HostPortGuard | None
    pull_path: PullPath
    renewals: Renewals
    renewal_schedule: RenewalSchedule
    status_listeners: tuple[socket.socket, ...]
    credentials: Credentials
    datagrams: Datagrams
    peer_server: PeerServer
    peer_client: PeerClient
    peer_tls: PeerTls | None
    puller: ImagePuller
    seeds: Seeds
    failures: TaskFailures
    ledger_listeners: LedgerListeners
    pause_changed: AsyncSignal[[]]


@dataclass(frozen=True, slots=True)
class _Wire:
    """The authenticated transports between nodes."""

    credentials: Credentials
    tls: PeerTls | None
    datagrams: Datagrams
    server: PeerServer
    client: PeerClient


@dataclass(frozen=True, slots=True, kw_only=True)
class _Membership:
    wire: _Wire
    seeds: Seeds
    selector: AddressSelector
    cache: MemberCache
    gossip: Gossip
    clock: ClusterClock
    events: Signal[[MembershipEvent]]
    moved: Signal[[tuple[Address, ...]]]


async def build(config: NodeConfig, machine: Machine, stack: ExitStack) -> Parts:
    """Bind the sockets and build all components, registering their cleanup on `stack`.

    Raises:
        ConfigError: an address cannot be bound or advertised, or the image layout is unusable.
    """
    peers = machine.open_peer_sockets(config.peer_listen.host, config.peer_listen.port)
    stack.callback(peers.close)
    registry_listener = stack.enter_context(machine.listen("--registry-listen", config.registry_listen))
    status_listeners = tuple(map(stack.enter_context, machine.listen_for_status(config)))

    membership = await _make_membership(config, machine, peers)
    wire, gossip, clock = membership.wire, membership.gossip, membership.clock
    stack.callback(wire.client.close)

    wrong_blobs = Signal[[Digest]]()
    containerd = _make_containerd(config, machine, wrong_blobs)
    store: ContentStore = containerd or await open_layout(config, machine)
    failures = TaskFailures()
    ledger_listeners = LedgerListeners(failures)
    ledger = Ledger(store.blobs(), store.partials(), ledger_listeners)

    reach = Reach()
    needs_reach = config.content_filter.is_set or config.repository_scope
    indexer = ImageIndexer(reach, partial(local_manifest, store), allows=config.content_filter.allows)
    pause_changed = AsyncSignal[[]]()
    declarations, lookup = _make_routing(
        config, machine, membership, indexer if needs_reach else None, pause_changed
    )

    configuration = None if containerd is None else watch_configuration(config, containerd)
    pull_space = None
    if containerd is not None and configuration is not None:
        pull_space = PullSpace(make_keeper(config, containerd, lookup, configuration.may_discard))
    pull_path = make_pull_path(config, configuration)
    is_paused = declarations.is_paused
    opinion = None if containerd is None else make_second_opinion(config, pull_path, containerd, is_paused)
    registry_config = _registry_config(config)
    resolver = make_resolver(
        config,
        registry_config,
        store,
        lookup,
        lambda name: declarations.has_outage(repository_of(name)),
        path=pull_path,
        second_opinion=opinion,
        pull_sources=None if containerd is None else containerd.pull_sources,
        clock=clock,
        is_paused=is_paused,
        pause_changed=pause_changed,
    )

    pump = Pump(drop_cache_above=config.drop_cache_above, thread_time=machine.thread_time)
    stack.callback(pump.close)
    fetcher, swarm = make_transfers(
        config,
        store=store,
        lookup=lookup,
        resolver=resolver,
        ledger=ledger,
        client=wire.client,
        server=wire.server,
        pump=pump,
        machine=machine,
    )
    wrong_blobs.connect(fetcher.reject)

    preparation, proof, copier = PullPreparation(find_peers=gossip.joiner.before_pull), None, None
    if containerd is not None and pull_space is not None:
        platform = resolver.catalog.platform
        copier = ImageCopier(
            keeper=pull_space.keeper,
            source=CopyFetcher(swarm),
            platform=platform,
            wall_clock=machine.wall_clock,
            is_paused=declarations.is_paused,
            share=partial(_share_parts, config, reach) if needs_reach else lambda _image: None,
            prepare=lambda image: resolver.catalog.expect_spare(image.name, image.root.digest),
        )
        preparation = replace(
            preparation,
            settle_downloads=partial(settle_downloads, containerd, resolver),
            take_over_copy=copier.let_pull_take_over,
            protect_blob=pull_space.protect,
        )
        proof = PullProof(config, containerd, pull_path.prober.probe, declarations.is_paused, platform)

    schedule = RenewalSchedule(lookup, client=wire.client, server=wire.server, cluster_clock=clock.now)
    renewals = make_renewals(schedule, resolver, pull_path.prober.endpoints_of)

    readiness = _make_readiness(config, store, membership)
    guard = _make_host_port_guard(config, containerd, is_paused)
    store_client = Client.RUNTIME if config.store is Store.CONTAINERD else Client.OTHER
    content = ContentFinder(
        store=store,
        router=lookup,
        fetcher=fetcher,
        filters=config.content_filter,
        config=registry_config,
        reach=reach if needs_reach else None,
        resolver=resolver,
        renewals=renewals if config.renew_manifests and containerd is not None else None,
        store_client=store_client,
        wall_clock=clock.now,
    )
    mirror = Mirror(
        content,
        default_registry=registry_config.default_registry,
        decliner=Decliner(
            pull_path.next_host,
            resolver.upstreams.is_slow_to_fail,
            store,
            download_slots=pull_path.download_slots,
            on_download=swarm.engine.slots.declined,
        ),
        preparation=preparation,
        interceptors=[one for one in (proof, None if opinion is None else opinion.tester) if one is not None],
        ledgers={store_client: ledger},
        checks_login=resolver.checks_login,
        is_paused=declarations.is_paused,
    )
    admits = None if guard is None else guard.admits
    registry = RegistryServer(registry_listener, mirror, health=readiness.check, pump=pump, admits=admits)
    return Parts(
        config=config,
        machine=machine,
        containerd=containerd,
        configuration=configuration,
        pull_space=pull_space,
        copier=copier,
        pull_proof=proof,
        host_port_guard=guard,
        pull_path=pull_path,
        renewals=renewals,
        renewal_schedule=schedule,
        status_listeners=status_listeners,
        store=store,
        credentials=wire.credentials,
        datagrams=wire.datagrams,
        peer_server=wire.server,
        peer_client=wire.client,
        peer_tls=wire.tls,
        gossip=gossip,
        clock=clock,
        declarations=declarations,
        lookup=lookup,
        pump=pump,
        registry=registry,
        resolver=resolver,
        readiness=readiness,
        fetcher=fetcher,
        ledger=ledger,
        swarm=swarm,
        seeds=membership.seeds,
        address_selector=membership.selector,
        puller=make_puller(config, containerd, resolver),
        reach=reach,
        failures=failures,
        ledger_listeners=ledger_listeners,
        pause_changed=pause_changed,
        diagnosis=Diagnosis(partial(failures.guard, "findings")),
    )


def _make_host_port_guard(
    config: NodeConfig, containerd: ContainerdStore | None, is_paused: Callable[[], bool]
) -> HostPortGuard | None:
    if not config.is_behind_host_port:
        return None
    addresses = default_gateways()
    if config.host_address is not None:
        addresses.append(ip_address(config.host_address))
    return HostPortGuard(
        config.mirror,
        node_addresses=addresses,
        other_clients=config.registry_clients,
        puller=None if containerd is None else containerd.puller,
        is_paused=is_paused,
    )


def _share_parts(config: NodeConfig, reach: Reach, image: Image) -> None:
    if config.content_filter.allows_image(name := image.name):
        reach.add(name.registry, name.repository, (part.digest for part in image.parts))


async def _make_membership(config: NodeConfig, machine: Machine, peers: PeerSockets) -> _Membership:
    events, moved = Signal[[MembershipEvent]](), Signal[[tuple[Address, ...]]]()
    listed = Signal[[Sequence[Address]]]()
    cache = MemberCache(config.state_dir)
    hints = [Address.make(host, peers.port) for host in config.seed_hints]
    seeds = Seeds(_seed_sources(config, peers.port, machine.rng), hints=hints, on_listed=listed)
    selector = AddressSelector(
        config, peers.port, seeds, members=lambda: gossip.addresses_of_others(), on_change=moved
    )
    record = MemberRecord(
        name=config.node_name,
        boot=cache.next_boot(machine.wall_clock()),
        addresses=await selector.start(),
        zone=config.zone,
        version=__version__,
    )
    wire = _make_wire(config, machine, peers, record, lambda name: gossip.request_failed(name))
    gossip: Gossip = Gossip(
        record,
        SwimConfig(),
        machine.rng,
        credentials=wire.credentials,
        datagrams=wire.datagrams,
        server=wire.server,
        client=wire.client,
        member_cache=cache,
        find_seeds=selector.find_seeds,
        known_seeds=seeds.known,
        discovers_all_nodes=config.discovers_all_nodes,
        on_event=events,
        clock=machine.wall_clock,
    )
    moved.connect(lambda addresses: gossip.change_record(replace(gossip.own.record, addresses=addresses)))
    if config.discovers_all_nodes:
        listed.connect(lambda addresses: gossip.roster.update(addresses, gossip.members()))
    return _Membership(
        wire=wire,
        seeds=seeds,
        selector=selector,
        cache=cache,
        gossip=gossip,
        clock=ClusterClock(machine.wall_clock, gossip.details),
        events=events,
        moved=moved,
    )


def _make_wire(
    config: NodeConfig,
    machine: Machine,
    peers: PeerSockets,
    record: MemberRecord,
    on_unreachable: Callable[[str], None],
) -> _Wire:
    credentials = Credentials(
        name=record.name,
        boot=record.boot,
        cluster=config.cluster_name,
        keyring=None if config.cluster_key_file is None else load_keyring(config.cluster_key_file),
        accepts_plaintext=config.plaintext,
    )
    tls = None if config.peer_tls is None else PeerTls(config.peer_tls)
    return _Wire(
        credentials,
        tls,
        Datagrams(peers.udp, credentials),
        PeerServer(peers.tcp, credentials, clock=machine.wall_clock, tls=tls),
        PeerClient(credentials, clock=machine.wall_clock, tls=tls, on_unreachable=on_unreachable),
    )


def _make_containerd(
    config: NodeConfig, machine: Machine, on_wrong_blob: Callable[[Digest], None]
) -> ContainerdStore | None:
    if config.store is not Store.CONTAINERD:
        return None
    settings = replace(config.containerd, open_channel=machine.open_containerd_channel)
    return ContainerdStore(settings, on_wrong_blob=on_wrong_blob)


def _make_routing(
    config: NodeConfig,
    machine: Machine,
    membership: _Membership,
    indexer: ImageIndexer | None,
    pause_changed: AsyncSignal[[]],
) -> tuple[Declarations, Lookup]:
    wire, gossip, purged = membership.wire, membership.gossip, Signal[[str]]()
    declarations = Declarations(
        node=config.node_name,
        cluster=config.cluster_name,
        state_dir=config.state_dir,
        client=wire.client,
        server=wire.server,
        members=gossip.details,
        on_purged=purged,
        on_pause_changed=pause_changed,
        keyring=lambda: wire.credentials.keyring,
        clock=membership.clock,
        rng=machine.rng,
    )
    lookup = Lookup(
        gossip.own.record,
        datagrams=wire.datagrams,
        client=wire.client,
        server=wire.server,
        set_note=gossip.set_note,
        is_udp_blocked=gossip.is_udp_blocked,
        on_unreachable=gossip.probe_soon,
        fails_over_tcp=gossip.fails_over_tcp,
        distance=gossip.distances.of,
        may_advertise=config.content_filter.allows_image,
        purge_of=declarations.purge_of,
        rng=machine.rng,
        indexer=indexer,
        advertises_reached_only=config.content_filter.is_set,
        state_dir=config.state_dir,
    )
    declarations.restore_purges(lookup.saved_tags.purged)
    purged.connect(lookup.on_purged)
    membership.moved.connect(lookup.set_own_addresses)
    membership.events.connect(lookup.on_membership)
    membership.events.connect(declarations.on_membership)
    return declarations, lookup


def _registry_config(config: NodeConfig) -> RegistryConfig:
    return RegistryConfig(
        default_registry=config.default_registry,
        tag_policies=config.tag_policies,
        resolve_policies=config.resolve_policies,
        repository_scope=config.repository_scope,
    )


def _make_readiness(config: NodeConfig, store: ContentStore, membership: _Membership) -> Readiness:
    gossip, selector = membership.gossip, membership.selector
    return Readiness(
        store=store,
        needs_seed=partial(_needs_seed, config, gossip, selector),
        has_peers=lambda: gossip.has_reached_seed,
        former_peers=[] if config.discovers_all_nodes else list(map(str, membership.cache.addresses)),
        seed_failures=lambda: [*selector.seed_failures(), *gossip.seed_failures()],
        startup_warnings=_startup_warnings(config, gossip.own.record),
    )


def _seed_sources(config: NodeConfig, peer_port: int, rng: random.Random) -> list[SeedSource]:
    sources: list[SeedSource] = [
        NamedSeeds("--seed", seed.host, seed.port or peer_port) for seed in config.seeds
    ]
    if config.seed_dns is not None and config.seed_dns.startswith("_"):
        sources.append(SrvSeeds(config.seed_dns, rng=rng))
    elif config.seed_dns is not None:
        sources.append(NamedSeeds("--seed-dns", config.seed_dns, peer_port))
    if config.kubernetes_service is not None:
        # Imported on demand: the Kubernetes client uses more memory than the rest of the node.
        from spegel_gossip.membership.discovery.kubernetes import KubernetesSeeds

        sources.append(KubernetesSeeds(config.kubernetes_service, port=peer_port, rng=rng))
    return sources


def _needs_seed(config: NodeConfig, gossip: Gossip, selector: AddressSelector) -> bool:
    if gossip.is_only_seed and not selector.seed_failures():
        return False
    return config.discovers_all_nodes or bool(config.seeds)


def _startup_warnings(config: NodeConfig, record: MemberRecord) -> list[str]:
    if not config.plaintext:
        return []
    addresses = ", ".join(str(address) for address in record.addresses)
    return [f"plaintext mode trusts any host that can reach {addresses}; {plaintext_remedy(config)}"]


def make_puller(config: NodeConfig, containerd: ContainerdStore | None, resolver: Resolver) -> ImagePuller:
    if containerd is not None:
        return DiagnosingPuller(containerd.puller, resolver.upstreams.send_probe)
    address = config.mirror
    if ipaddress.ip_address(address.host).is_unspecified:
        address = Address("::1" if ":" in address.host else "127.0.0.1", address.port)
    return LayoutPuller(config.layout_root_path, mirror=f"http://{address}")


async def open_layout(config: NodeConfig, machine: Machine) -> LayoutStore:
    """Return the store of `--layout-root`, creating the image layout if necessary."""
    root = config.layout_root_path
    try:
        await LayoutWriter(root, machine.wall_clock).create()
    except ContentStoreUnavailableError as exc:
        raise ConfigError(f"--layout-root: {exc}") from exc
    return LayoutStore(LayoutConfig(root=root))
