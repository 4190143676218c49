"""Builds the registry prober that the node and `doctor` share, from containerd's files and environment."""

from __future__ import annotations

import os
from pathlib import Path

from spegel_gossip.hosts.endpoints import registry_endpoints
from spegel_gossip.hosts.values import ConfigPath
from spegel_gossip.registry.resolve.dial import OWN_ROOT, RuntimeView
from spegel_gossip.registry.resolve.prober import Prober
from spegel_gossip.stores.containerd.config_toml import environment_of
from spegel_gossip.swim.address import Address
from spegel_gossip.util.node_files import NODE_ROOT


def runtime_prober(hosts_dir: ConfigPath, mirror: Address, containerd_address: Path) -> Prober:
    """Return a prober that uses containerd's environment, or this process's if that is unreadable."""

    def view_of(registry: str) -> RuntimeView:
        environment = environment_of(containerd_address)
        endpoints = registry_endpoints(hosts_dir.directories, mirror, registry)
        # The chart mounts the node's resolver configuration, because the pod's own names the cluster's DNS.
        root = NODE_ROOT if os.access(NODE_ROOT / "etc/resolv.conf", os.R_OK) else OWN_ROOT
        return RuntimeView(endpoints, os.environ if environment is None else environment, root)

    return Prober(view_of)
