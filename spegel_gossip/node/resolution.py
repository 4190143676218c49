"""Builds the resolver that maps image names to digests, and the prober that checks upstream registries."""

from __future__ import annotations

import platform
import time
from functools import partial
from typing import Final

from spegel_gossip.config import NodeConfig
from spegel_gossip.errors import ConfigError
from spegel_gossip.hosts.endpoints import registry_endpoints
from spegel_gossip.interfaces.content import ContentStore
from spegel_gossip.membership.gossip.driver import Gossip
from spegel_gossip.net.proxies import Proxies
from spegel_gossip.oci.manifest import Platform
from spegel_gossip.oci.platforms import platform_of_machine
from spegel_gossip.registry.resolve.probe import Prober
from spegel_gossip.registry.resolve.resolver import Resolver
from spegel_gossip.registry.rules import RegistryConfig
from spegel_gossip.routing.lookup.router import Lookup
from spegel_gossip.stores.containerd.config_toml import environment_of
from spegel_gossip.stores.containerd.store import ContainerdStore

_LEGACY_RELEASES: Final = ("0.1.", "0.2.")


def make_resolver(
    config: NodeConfig, registry: RegistryConfig, store: ContentStore, lookup: Lookup, gossip: Gossip
) -> Resolver:
    return Resolver(
        store=store,
        router=lookup,
        facts=lookup.facts,
        probe=make_prober(config).probe,
        pull_sources=store.pull_sources if isinstance(store, ContainerdStore) else None,
        is_legacy=partial(is_legacy, gossip),
        platform=_own_platform(),
        filters=config.content_filter,
        config=registry,
        wall_clock=time.time,
    )


def is_legacy(gossip: Gossip, name: str) -> bool:
    """Return whether a member runs a release before 0.3.0."""
    member = gossip.get(name)
    return member is not None and member.record.version.startswith(_LEGACY_RELEASES)


def make_prober(config: NodeConfig) -> Prober:
    endpoints_of = partial(registry_endpoints, config.hosts_dir.directories, config.mirror)
    return Prober(endpoints_of, partial(_proxies, config))


def _proxies(config: NodeConfig) -> Proxies:
    """Return containerd's proxy settings, or the mirror's own if containerd's environment is unreadable."""
    environment = environment_of(config.containerd_address)
    if environment is None:
        return Proxies()
    return Proxies(
        {
            scheme: environment.get(f"{scheme.upper()}_PROXY") or environment.get(f"{scheme}_proxy", "")
            for scheme in ("http", "https", "no")
        }
    )


def _own_platform() -> Platform:
    try:
        return platform_of_machine(platform.machine())
    except ConfigError:
        return Platform("linux", platform.machine())
