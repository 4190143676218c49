"""Joins the groups of settings, and adds the rules that involve several groups."""

import dataclasses
import ipaddress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spegel_gossip.config import setting, values
from spegel_gossip.config.cluster import ClusterSettings
from spegel_gossip.config.pods import PodSettings
from spegel_gossip.config.pulls import PullSettings
from spegel_gossip.config.setting import Setting
from spegel_gossip.config.storage import StorageSettings
from spegel_gossip.config.transfers import TransferSettings
from spegel_gossip.config.values import LogFormat, LogLevel
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicy
from spegel_gossip.swim.address import Address


@dataclass(frozen=True, kw_only=True)
class NodeConfig(TransferSettings, PodSettings, PullSettings, StorageSettings, ClusterSettings):
    """A node's validated settings. `check_paths` checks the files that they refer to.

    A dataclass lists the fields of its last base first, so `--help` begins with the cluster's settings.
    """

    log_level: LogLevel = setting.define(
        "log-level",
        values.parse_log_level,
        "debug|info|warning|error",
        "Minimum level of log messages.",
        default=LogLevel.INFO,
    )
    log_format: LogFormat = setting.define(
        "log-format",
        values.parse_log_format,
        "json|console",
        "Log format: one JSON object per line, or human-readable text.",
        default=LogFormat.JSON,
    )

    def __post_init__(self) -> None:
        """Raise `ConfigError` if settings contradict each other."""
        self._check_transfers()
        self._check_storage()
        self._check_cluster()
        self._check_pods(self.store)
        if self.registry_clients and not self.is_behind_host_port:
            raise ConfigError(
                "--registry-client applies only in the pod network",
                remedy="remove it, and limit the clients of --registry-listen with a firewall",
            )

    @property
    def listeners(self) -> dict[str, Address]:
        return super().listeners | ({"--pod-listen": self.pod_listen} if self.pod_images else {})

    @property
    def mirror(self) -> Address:
        """The address at which containerd reaches this mirror."""
        return self.mirror_address or self.registry_listen

    @property
    def is_behind_host_port(self) -> bool:
        """Whether the mirror runs in a pod's network, to which the node forwards a loopback port."""
        if self.host_address is not None:
            return True
        # Manifests without `--host-address` show it by a listener that the loopback cannot reach directly.
        listener = ipaddress.ip_address(self.registry_listen.host)
        is_direct = listener.is_loopback or listener.is_unspecified
        return ipaddress.ip_address(self.mirror.host).is_loopback and not is_direct

    @property
    def layout_root_path(self) -> Path:
        return self.layout_root or self.state_dir / "layout"

    def copies_wanted(self, name: Reference) -> int:
        """Return how many nodes should hold an image.

        The result is 1 if `--min-copies` does not select the image, or if the mirror would not serve the
        image during a registry outage.
        """
        patterns, texts = self.min_copies_matches, (f"{name.registry}/{name.repository}", str(name))
        is_selected = not patterns or any(pattern.search(text) for pattern in patterns for text in texts)
        is_served = self.content_filter.allows_image(name)
        has_fallback = self.resolve_policies.policy_of(name) is not ResolvePolicy.REGISTRY
        return self.min_copies if is_selected and is_served and has_fallback else 1


SETTINGS: Final[dict[str, Setting]] = {
    item.name: item.metadata[setting.KEY] for item in dataclasses.fields(NodeConfig)
}
"""All settings, keyed by `NodeConfig` field name, in the order that `--help` lists them."""


def default_of(name: str) -> object:
    item = next(item for item in dataclasses.fields(NodeConfig) if item.name == name)
    return item.default if item.default_factory is dataclasses.MISSING else item.default_factory()
