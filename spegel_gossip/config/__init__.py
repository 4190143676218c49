"""All node settings, with their types, defaults and help texts.

Each field of `NodeConfig` defines a flag of `run`, an environment variable, a TOML key and a row of
docs/reference/settings.md. `cli/settings.py` reads the three sources. An invalid setting raises `ConfigError`
before anything starts.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import itertools
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from spegel_gossip.config import setting, values
from spegel_gossip.config.setting import Setting
from spegel_gossip.config.values import Discovery, LogFormat, LogLevel, SeedAddress, Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import DOCKER_HUB, Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicies, ResolvePolicy
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.pullpath.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.replication.spares.placement import MAX_COUNTED_COPIES
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.disk.space import (
    DEFAULT_FLOOR_PERCENT,
    DEFAULT_SPARE_BUDGET,
    FreeSpaceFloor,
)
from spegel_gossip.swim.address import Address
from spegel_gossip.transfer.config import TransferConfig

if TYPE_CHECKING:
    from spegel_gossip.net.wire.tls import TlsFiles

# Defaults are read from instances, because the class attributes of a slotted dataclass are descriptors.
_CONTAINERD: Final = ContainerdConfig()
_TRANSFER: Final = TransferConfig()

_WILDCARD_HOSTS: Final = frozenset({"::", "0.0.0.0"})  # noqa: S104 - compared, not bound

STARTUP_TAINT_TIMEOUT: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """A node's validated settings. `check_paths` checks the files that they refer to."""

    node_name: str = field(
        default_factory=socket.gethostname,
        metadata={
            setting.KEY: Setting(
                "node-name",
                values.parse_node_name,
                "NAME",
                "This node's name, which must be unique in the cluster. Use the Kubernetes node name.",
                default_text="the host name",
            )
        },
    )
    advertise_address: str | None = setting.define(
        "advertise-address",
        values.parse_advertise_address,
        "IP",
        "The IP address that other nodes use to reach this one.",
        default=None,
        default_text="detected from the routes to the seeds",
    )
    registry_listen: Address = setting.define(
        "registry-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Address on which the mirror serves containerd's pulls. Keep it on loopback.",
        default=Address("127.0.0.1", 29500),
    )
    host_address: str | None = setting.define(
        "host-address",
        values.parse_host_address,
        "IP",
        "For a mirror in the pod network, the address of its node. The mirror then serves pulls only to "
        "that node. The chart sets this.",
        default=None,
    )
    registry_clients: tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...] = setting.define(
        "registry-client",
        values.each(values.parse_network),
        "CIDR",
        "A network that a mirror in the pod network serves besides its own node. Its clients can read "
        "every unfiltered image without a login.",
        default=(),
        is_many=True,
    )
    peer_listen: Address = setting.define(
        "peer-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Address to listen on for UDP and TCP traffic from other nodes. [::] also accepts IPv4.",
        default=Address("::", 29501),
    )
    status_listen: Address = setting.define(
        "status-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Address of the read-only status page, metrics and health checks.",
        default=Address("127.0.0.1", 29502),
    )
    status_loopback: bool = setting.switch(
        "status-loopback",
        "Also serve the status port on 127.0.0.1, where `kubectl port-forward` connects.",
        has_negative=True,
    )
    admin_socket: Path | None = setting.define(
        "admin-socket",
        values.parse_socket_path,
        "PATH",
        "The Unix socket through which commands such as `status` reach the running node.",
        default=None,
        default_text="admin.sock in the state directory",
    )
    state_dir: Path = setting.define(
        "state-dir",
        values.parse_path,
        "DIR",
        "Directory for state that survives restarts, such as known cluster members and resolved tags. "
        "Created if its parent exists.",
        default=Path("/var/lib/spegel-gossip"),
    )
    cluster_name: str = setting.define(
        "cluster-name",
        values.parse_label,
        "NAME",
        "The cluster's name. Nodes with a different cluster name cannot join.",
        default="spegel-gossip",
    )
    cluster_key_file: Path | None = setting.define(
        "cluster-key-file",
        values.parse_path,
        "FILE",
        "File with the cluster keys from `spegel-gossip keyring new`, one per line. The first key "
        "encrypts, and all keys decrypt.",
        default=None,
        default_text="not set; required unless `--plaintext` is set",
    )
    plaintext: bool = setting.switch(
        "plaintext",
        "Accept unauthenticated traffic from anyone who can reach the peer port. With "
        "`--cluster-key-file`, authenticated traffic is accepted too, so that a running cluster can "
        "migrate to a key.",
    )
    seeds: tuple[SeedAddress, ...] = setting.define(
        "seed",
        values.each(SeedAddress.parse),
        "HOST[:PORT]",
        "Address of an existing node through which to join the cluster. The default port is the port of "
        "`--peer-listen`.",
        default=(),
        is_many=True,
        default_text="no seed addresses",
    )
    seed_hints: tuple[str, ...] = setting.define(
        "seed-hint",
        values.each(values.parse_seed_hint),
        "IP",
        "IP address of a node that may no longer exist. It is tried as a seed while this node has no peers, "
        "and its absence is never reported.",
        default=(),
        is_many=True,
        default_text="no hints",
    )
    seed_dns: str | None = setting.define(
        "seed-dns",
        values.parse_seed_dns,
        "NAME",
        "A DNS name that resolves to existing nodes, used to join the cluster. Write "
        "`_peers-udp._udp.NAME` to look up SRV records.",
        default=None,
    )
    discovery: Discovery | None = setting.define(
        "discovery",
        values.one_of(Discovery),
        "static|dns|kubernetes",
        "How to find the cluster's nodes: `static` uses only `--seed`, `dns` also uses `--seed-dns`, and "
        "`kubernetes` also uses `--kubernetes-service`.",
        default=None,
        default_text="`kubernetes` if `--kubernetes-service` is set, `dns` if `--seed-dns` is set, otherwise "
        "`static`",
    )
    kubernetes_service: str | None = setting.define(
        "kubernetes-service",
        values.parse_kubernetes_service,
        "[NAMESPACE/]NAME",
        "The Kubernetes Service that selects the mirror's pods, used to join the cluster. The Service's "
        "EndpointSlices are read from the API server with the pod's ServiceAccount.",
        default=None,
    )
    zone: str = setting.define(
        "zone",
        values.parse_zone,
        "ZONE",
        "This node's topology zone. Downloads prefer peers in the same zone.",
        default="",
    )
    zone_from_node: bool = setting.switch(
        "zone-from-node",
        "If `--zone` is not set, read the Kubernetes node's zone from the API server at startup.",
    )
    startup_taint: str | None = setting.define(
        "startup-taint",
        values.parse_taint_key,
        "KEY",
        "Remove this taint from Kubernetes nodes that are older than `--startup-taint-timeout`. Three of the "
        "members with this setting watch the Nodes, with the pod's ServiceAccount.",
        default=None,
    )
    startup_taint_timeout: float = setting.define(
        "startup-taint-timeout",
        values.parse_interval,
        "DURATION",
        "How long after its creation a Kubernetes node may have the startup taint.",
        default=STARTUP_TAINT_TIMEOUT,
        default_text=f"`{STARTUP_TAINT_TIMEOUT:g}s`",
    )
    store: Store = setting.define(
        "store",
        values.one_of(Store),
        "containerd|layout",
        "The content store to share with other nodes: containerd's store, or an OCI image layout directory.",
        default=Store.CONTAINERD,
    )
    containerd_address: Path = setting.define(
        "containerd-address",
        values.parse_socket_path,
        "PATH",
        "Path of containerd's socket. The socket need not exist at startup.",
        default=_CONTAINERD.address,
    )
    containerd_namespace: str = setting.define(
        "containerd-namespace",
        values.parse_namespace,
        "NAME",
        "The containerd namespace whose images are shared with other nodes.",
        default=_CONTAINERD.namespace,
    )
    containerd_root: Path = setting.define(
        "containerd-root",
        values.parse_path,
        "DIR",
        "containerd's root directory. Blobs are served directly from the files under it.",
        default=_CONTAINERD.root,
    )
    keep_layers: bool = setting.switch(
        "keep-layers",
        "Keep the layers of pulled images for other nodes, even if containerd is set to discard them after "
        "unpacking.",
        default=True,
        has_negative=True,
    )
    keep_layers_budget: int | None = setting.define(
        "keep-layers-budget",
        values.parse_size,
        "SIZE",
        "The maximum total size of the layers that `--keep-layers` keeps on this node, such as `50GiB`.",
        default=None,
        default_text="limited only by `--min-free-space`",
    )
    min_free_space: FreeSpaceFloor = setting.define(
        "min-free-space",
        values.parse_free_space,
        "PERCENT|SIZE",
        "Minimum free space on containerd's disks. The mirror deletes kept layers, spare copies and warm "
        "images to stay above it, and before a pull that would cross it. A percentage also applies to "
        "inodes. A value that you set is a hard limit. Only the default yields to 15.5%, so that the kubelet "
        "removes unused images. At least 16.5% stay free while the node has an imported image that is not "
        "pinned.",
        default=FreeSpaceFloor(percent=DEFAULT_FLOOR_PERCENT, is_soft=True),
    )
    min_copies: int = setting.define(
        "min-copies",
        values.parse_count,
        "COUNT",
        "Keep each image on at least this many nodes, by storing spare copies on nodes that did not pull it.",
        default=1,
    )
    min_copies_matches: tuple[re.Pattern[str], ...] = setting.define(
        "min-copies-match",
        values.parse_image_patterns,
        "REGEX",
        "Apply `--min-copies` only to images whose repository or full name matches this regular expression.",
        default=(),
        is_many=True,
        default_text="all images",
    )
    warm_updates: bool = setting.switch(
        "warm-updates",
        "When any node pulls the next version of an image that this node uses, download it from peers and "
        "unpack it, so that its pull on this node takes almost no time.",
        has_negative=True,
    )
    warm_updates_matches: tuple[re.Pattern[str], ...] = setting.define(
        "warm-updates-match",
        values.parse_image_patterns,
        "REGEX",
        "Apply `--warm-updates` only to images that match this regular expression, which is read as for "
        "`--warm`.",
        default=(),
        is_many=True,
        default_text="all images",
    )
    warm: tuple[re.Pattern[str], ...] = setting.define(
        "warm",
        values.parse_image_patterns,
        "REGEX",
        "Keep the newest version of each matching image unpacked on this node, even if the node does not use "
        "it. The regular expression is searched in `registry/repository`, and in `registry/repository:tag` "
        "if it contains a colon.",
        default=(),
        is_many=True,
    )
    warm_on: tuple[values.LabelledPattern, ...] = setting.define(
        "warm-on",
        values.parse_labelled_patterns,
        "LABELS:REGEX",
        "Like `--warm`, but only while this Kubernetes Node has all of the labels, as in "
        "`pool=gpu,tier=prod:/ml/model$`. The ServiceAccount must be allowed to get Nodes.",
        default=(),
        is_many=True,
    )
    spare_budget: int | None = setting.define(
        "spare-budget",
        values.parse_size,
        "SIZE",
        "The maximum disk space for this node's spare copies (`--min-copies`) and warm images. A node that "
        "cannot measure the file system of containerd's snapshots warms images only if this is set.",
        default=None,
        default_text=f"`{DEFAULT_SPARE_BUDGET >> 30}GiB`",
    )
    spare_delay: float = setting.define(
        "spare-delay",
        values.parse_interval,
        "DURATION",
        "How long an image must have fewer or more copies than `--min-copies` before a node stores or "
        "removes a spare copy.",
        default=30.0,
        default_text="`30s`",
    )
    spare_ttl: float = setting.define(
        "spare-ttl",
        values.parse_interval,
        "DURATION",
        "How long to keep the copies stored for `--min-copies` after every node that pulled the image has "
        "removed it.",
        default=7 * 86_400.0,
        default_text="`7d`",
    )
    layout_root: Path | None = setting.define(
        "layout-root",
        values.parse_path,
        "DIR",
        "The OCI image layout directory that `--store layout` uses. Created if its parent exists.",
        default=None,
        default_text="`layout/` in the state directory",
    )
    mirror_registries: tuple[RegistryUrl, ...] = setting.define(
        "mirror-registry",
        values.each(RegistryUrl.parse),
        "URL",
        "Mirror only this registry, such as `https://ghcr.io`. Repeat the flag to mirror several registries.",
        default=(),
        is_many=True,
        default_text="all registries are mirrored",
    )
    default_registry: str = setting.define(
        "default-registry",
        values.parse_default_registry,
        "HOST",
        "The registry to assume when a request does not name one in its `ns` query parameter.",
        default=DOCKER_HUB,
    )
    registry_filters: tuple[re.Pattern[str], ...] = setting.define(
        "registry-filter",
        values.parse_registry_filters,
        "REGEX",
        "Exclude an image from mirroring if this regular expression matches any part of its name, "
        "`registry/repository[:tag]`.",
        default=(),
        is_many=True,
    )
    resolve_policies: ResolvePolicies = setting.define(
        "resolve-policy",
        ResolvePolicies.parse,
        "REGEX=POLICY",
        "Choose whether the registry or the cluster resolves image names that match REGEX. With POLICY "
        "`fallback`, the cluster resolves them only during a registry outage, under a rate limit on a public "
        "repository, and for imported or retagged images. With `login`, it also requires a pull secret with "
        "which the registry has already served the image. With `registry`, the cluster never resolves them. "
        "With `cluster`, the cluster resolves the images that it holds, without checking credentials. The "
        "first matching rule applies.",
        default=ResolvePolicies(),
        is_many=True,
        default_text="every image uses the `fallback` policy",
    )
    tag_policies: TagPolicies = setting.define(
        "tag-policy",
        TagPolicies.parse,
        "REGEX=POLICY",
        "Choose whether the cluster may resolve tags that match REGEX without contacting the registry or "
        "checking credentials. POLICY is `never`, `cluster` (whenever the cluster knows the tag) or "
        "`fresh:DURATION` (only if the registry resolved the tag within DURATION, such as `30s`). The "
        "first matching rule applies.",
        default=TagPolicies.parse(()),
        is_many=True,
        default_text="none",
    )
    renew_manifests: bool = setting.switch(
        "renew-manifests",
        "Let one pull in 12 hours download an image's manifests from the registry, so that the registry does "
        "not delete the image as unused. Docker Hub is left out.",
        default=True,
        has_negative=True,
    )
    repository_scope: bool = setting.switch(
        "repository-scope",
        "Serve a blob or manifest only if it is part of a local image from the repository named in the "
        "request.",
    )
    hosts_dir: ConfigPath = setting.define(
        "hosts-dir",
        ConfigPath.parse,
        "DIR",
        "containerd's `config_path`: the directory of its `hosts.toml` files, or a colon-separated list of "
        "directories.",
        default=ConfigPath((Path("/etc/containerd/certs.d"),)),
    )
    mirror_address: Address | None = setting.define(
        "mirror-address",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "The mirror's address in `hosts.toml`. Set this if containerd cannot connect to "
        "`--registry-listen` directly, for example behind a `hostPort`.",
        default=None,
        default_text="the address of `--registry-listen`",
    )
    write_hosts: bool = setting.switch(
        "write-hosts",
        "Add this mirror to containerd's `hosts.toml` files, and add it again if another program "
        "overwrites the files.",
        has_negative=True,
    )
    hosts_link: bool = setting.switch(
        "hosts-link",
        "With `--write-hosts`, also keep the symlink of `hosts write --link`, whenever containerd needs it.",
        has_negative=True,
    )
    remove_hosts_on_exit: bool = setting.switch(
        "remove-hosts-on-exit",
        "With `--write-hosts`, remove this mirror from the `hosts.toml` files when the node stops.",
        has_negative=True,
    )
    swarm: bool = setting.switch(
        "swarm",
        "Let one node fetch each blob from the registry and stream it to the other nodes as it arrives. If "
        "disabled, nodes share only blobs that are fully downloaded.",
        default=True,
        has_negative=True,
    )
    bypass_slow_peers: bool = setting.switch(
        "bypass-slow-peers",
        "Continue a pull at the registry when it can no longer afford to wait for its peers. "
        "Turning this off saves traffic on a metered link, but a slow peer "
        "can then delay a pull without limit.",
        default=True,
        has_negative=True,
    )
    max_uploads: int = setting.define(
        "max-uploads",
        values.parse_count,
        "COUNT",
        "Maximum number of concurrent blob uploads to other nodes. Further requests are refused, and the "
        "requesting node tries another source.",
        default=_TRANSFER.max_uploads,
    )
    max_partial_uploads: int = setting.define(
        "max-partial-uploads",
        values.parse_count,
        "COUNT",
        "Maximum number of concurrent uploads of blobs that this node is still downloading. Further "
        "requests are refused, and the requesting node tries again.",
        default=_TRANSFER.max_partial_uploads,
    )
    upload_limit: int | None = setting.define(
        "upload-limit",
        values.parse_size,
        "SIZE",
        "Maximum total upload bandwidth to other nodes in bytes per second, such as `100MiB`. Each upload "
        "reserves 64KiB per second, so a low limit also reduces the number of concurrent uploads.",
        default=_TRANSFER.upload_rate,
    )
    drop_cache_above: int | None = setting.define(
        "drop-cache-above",
        values.parse_size,
        "SIZE",
        "Evict large blobs from the page cache as they are sent, to leave the memory to workloads. Applies "
        "to blobs of at least this size, such as `1GiB`.",
        default=None,
        default_text="blobs stay in the page cache",
    )
    peer_tls_cert: Path | None = setting.define(
        "peer-tls-cert",
        values.parse_path,
        "FILE",
        "This node's PEM certificate, for TLS between nodes. Requires `--peer-tls-key` and "
        "`--peer-tls-ca`, and TLS on all other nodes. The files are reloaded when they change.",
        default=None,
        default_text="TLS is off, so requests are signed but blobs are not encrypted",
    )
    peer_tls_key: Path | None = setting.define(
        "peer-tls-key",
        values.parse_path,
        "FILE",
        "The PEM private key for `--peer-tls-cert`.",
        default=None,
    )
    peer_tls_ca: Path | None = setting.define(
        "peer-tls-ca",
        values.parse_path,
        "FILE",
        "The PEM CA certificate that other nodes' certificates are verified against.",
        default=None,
    )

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
        _ = self.peer_tls
        if self.upload_limit is not None:
            TransferConfig(upload_rate=self.upload_limit)
        _check_min_copies(self.min_copies, self.store)
        if self.warms_images and self.store is not Store.CONTAINERD:
            raise ConfigError(
                "--warm-on, --warm and --warm-updates need --store containerd",
                remedy="remove them on this node",
            )
        if self.warm_updates_matches and not self.warm_updates:
            raise ConfigError(
                "--warm-updates-match only limits --warm-updates", remedy="set both, or use --warm"
            )
        if self.cluster_key_file is None and not self.plaintext:
            raise ConfigError(
                "--cluster-key-file is missing",
                remedy="generate a key with `spegel-gossip keyring new` and use the same file on every "
                "node, or set --plaintext to trust anyone who can reach the peer port",
            )
        if self.registry_clients and not self.is_behind_host_port:
            raise ConfigError(
                "--registry-client applies only in the pod network",
                remedy="remove it, and limit the clients of --registry-listen with a firewall",
            )
        _check_discovery(self.seed_source, self.seed_dns, self.kubernetes_service)
        _check_ports(
            {
                "--registry-listen": self.registry_listen,
                "--peer-listen": self.peer_listen,
                "--status-listen": self.status_listen,
            }
        )
        # Validate the defaults too, since they derive from the host name and the state directory.
        values.named("--node-name", values.parse_node_name, self.node_name)
        values.named("--admin-socket", values.parse_socket_path, str(self.admin_socket_path))

    @property
    def peer_tls(self) -> TlsFiles | None:
        """The files for TLS between nodes (certificate, key and CA), or None if TLS is off.

        Raises:
            ConfigError: only some of the three files are set.
        """
        files = (self.peer_tls_cert, self.peer_tls_key, self.peer_tls_ca)
        if files == (None, None, None):
            return None
        certificate, key, authority = files
        if certificate is None or key is None or authority is None:
            raise ConfigError(
                "--peer-tls-cert, --peer-tls-key and --peer-tls-ca must be used together",
                remedy="set all three, or none",
            )
        # Imported late: it loads trio and structlog, which are slow to import.
        from spegel_gossip.net.wire.tls import TlsFiles

        return TlsFiles(certificate, key, authority)

    @property
    def admin_socket_path(self) -> Path:
        return admin_socket_path(self.admin_socket, self.state_dir)

    @property
    def containerd(self) -> ContainerdConfig:
        return ContainerdConfig(
            address=self.containerd_address, namespace=self.containerd_namespace, root=self.containerd_root
        )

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

    @property
    def seed_source(self) -> Discovery:
        """The peer discovery method. Without `--discovery`, it is inferred from the other settings."""
        if self.discovery is not None:
            return self.discovery
        if self.kubernetes_service is not None:
            return Discovery.KUBERNETES
        return Discovery.STATIC if self.seed_dns is None else Discovery.DNS

    @property
    def discovers_all_nodes(self) -> bool:
        """Whether DNS or Kubernetes discovery is configured, either of which lists every node."""
        return bool(self.seed_dns or self.kubernetes_service)

    @property
    def content_filter(self) -> ContentFilter:
        return ContentFilter(self.registry_filters, frozenset(url.host for url in self.mirror_registries))

    @property
    def warms_images(self) -> bool:
        return self.warm_updates or bool(self.warm or self.warm_on)

    def _warm_patterns(self, labels: Mapping[str, str] | None) -> list[re.Pattern[str]]:
        """Without `labels`, return those of any node."""
        return [
            *self.warm,
            *(one.pattern for one in self.warm_on if labels is None or one.labels <= labels.items()),
        ]

    def warms(self, name: Reference, is_used: bool, labels: Mapping[str, str] | None) -> bool:
        """Return whether to warm an image, given whether this node uses another version of it."""
        limits = self.warm_updates_matches
        is_update = (
            self.warm_updates and is_used and (not limits or any(_selects(one, name) for one in limits))
        )
        return is_update or any(_selects(pattern, name) for pattern in self._warm_patterns(labels))

    def why_not_warmed(self, name: Reference, is_used: bool, labels: Mapping[str, str]) -> str:
        """Return which setting keeps this node from warming an image, or "" if none does."""
        if self.warms(name, is_used, labels):
            return ""
        selectors = (one.labels for one in self.warm_on if _selects(one.pattern, name))
        if wanted := [",".join(sorted(map("=".join, selector))) for selector in selectors]:
            return f"this node does not match the selector {' or '.join(wanted)}"
        if self.warms(name, is_used=True, labels=labels):
            return "--warm-updates needs another version of it in use on this node"
        return "no pattern of this node's warm settings matches it"

    def unmatched_warm_patterns(self, names: Sequence[Reference], labels: Mapping[str, str]) -> list[str]:
        patterns = self._warm_patterns(labels)
        return [one.pattern for one in patterns if not any(_selects(one, name) for name in names)]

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


def admin_socket_path(admin_socket: Path | None, state_dir: Path) -> Path:
    return admin_socket or state_dir / "admin.sock"


def _selects(pattern: re.Pattern[str], name: Reference) -> bool:
    """Only a pattern with a colon sees the tag, so that `api` does not select `other:api-1`."""
    has_colon = ":" in pattern.pattern.replace("(?:", "(")
    return bool(
        pattern.search(f"{name.registry}/{name.repository}") or (has_colon and pattern.search(str(name)))
    )


def _check_min_copies(count: int, store: Store) -> None:
    if count > MAX_COUNTED_COPIES:
        raise ConfigError(
            f"--min-copies is limited to {MAX_COUNTED_COPIES}",
            remedy="use `prefetch` to put an image on every node",
        )
    if count > 1 and store is not Store.CONTAINERD:
        raise ConfigError("--min-copies needs --store containerd", remedy="remove --min-copies on this node")


def _check_discovery(source: Discovery, seed_dns: str | None, service: str | None) -> None:
    """Raise `ConfigError` if the discovery method lacks a setting that it needs, or would ignore one."""
    if source is Discovery.DNS and seed_dns is None:
        raise ConfigError(
            "--discovery dns needs --seed-dns", remedy="pass a DNS name that resolves to the nodes"
        )
    if source is Discovery.KUBERNETES and service is None:
        raise ConfigError(
            "--discovery kubernetes needs --kubernetes-service",
            remedy="pass the Service that selects the mirror's pods",
        )
    # Kubernetes discovery may be combined with DNS, for redundancy.
    if source is Discovery.STATIC and seed_dns is not None:
        raise ConfigError("--seed-dns contradicts --discovery static", remedy="leave one of them out")
    if source is not Discovery.KUBERNETES and service is not None:
        raise ConfigError(
            f"--kubernetes-service contradicts --discovery {source}", remedy="leave one of them out"
        )


def _check_ports(listeners: Mapping[str, Address]) -> None:
    """Raise `ConfigError` if two listen addresses would bind the same port."""
    for (other_flag, other), (flag, address) in itertools.combinations(listeners.items(), 2):
        is_wildcard = bool(_WILDCARD_HOSTS & {address.host, other.host})
        if address.port == other.port and (is_wildcard or address.host == other.host):
            raise ConfigError(
                f"{flag} {address} conflicts with {other_flag} {other}", remedy="choose another port"
            )
