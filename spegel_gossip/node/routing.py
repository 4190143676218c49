"""Builds the directory of who holds what, and the operator's declarations that apply to it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from spegel_gossip.config import NodeConfig
from spegel_gossip.interfaces.content import ContentStore, local_manifest
from spegel_gossip.membership.declarations.driver import Declarations
from spegel_gossip.node.machine import Machine
from spegel_gossip.node.membership import MembershipParts
from spegel_gossip.node.signals import AsyncSignal, Signal
from spegel_gossip.oci.reach import Reach
from spegel_gossip.routing.lookup.choice import HolderChoice
from spegel_gossip.routing.lookup.indexer import ImageIndexer
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.routing.lookup.shared_content import SharedContent


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingParts:
    declarations: Declarations
    lookup: Lookup
    reach: Reach
    """Stays empty unless `needs_reach` is true."""

    pause_changed: AsyncSignal[[]]


def needs_reach(config: NodeConfig) -> bool:
    """Return whether the node must know which repositories reference each blob."""
    return config.content_filter.is_set or config.repository_scope


def make_routing(
    config: NodeConfig, machine: Machine, membership: MembershipParts, store: ContentStore
) -> RoutingParts:
    reach = Reach()
    pause_changed = AsyncSignal[[]]()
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
    choice = HolderChoice(
        zone=config.zone,
        rng=machine.rng,
        fails_over_tcp=gossip.fails_over_tcp,
        distance=gossip.distances.of,
        on_unreachable=gossip.probe_soon,
    )
    lookup = Lookup(
        gossip.own.record,
        datagrams=wire.datagrams,
        client=wire.client,
        server=wire.server,
        set_note=gossip.set_note,
        is_udp_blocked=gossip.is_udp_blocked,
        choice=choice,
        shared=_make_shared_content(config, store, reach),
        purge_of=declarations.purge_of,
        rng=machine.rng,
        state_dir=config.state_dir,
    )
    declarations.restore_purges(lookup.saved_tags.purged)
    purged.connect(lookup.on_purged)
    membership.moved.connect(lookup.set_own_addresses)
    membership.events.connect(lookup.on_membership)
    membership.events.connect(declarations.on_membership)
    return RoutingParts(declarations=declarations, lookup=lookup, reach=reach, pause_changed=pause_changed)


def _make_shared_content(config: NodeConfig, store: ContentStore, reach: Reach) -> SharedContent:
    filters = config.content_filter
    indexer = None
    if needs_reach(config):
        indexer = ImageIndexer(reach, partial(local_manifest, store), allows=filters.allows)
    return SharedContent(
        allows_tag=filters.allows_image,
        indexer=indexer,
        has_filters=filters.is_set,
        state_dir=config.state_dir,
    )
