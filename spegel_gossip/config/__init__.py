"""Every setting of a node: its type, its one default, and what an operator is told about it.

`NodeConfig` is the single source. A field is a flag of `run`, an environment
variable, a key of the TOML file and a row of docs/configuration.md; `SETTINGS` is
read off the fields, and `cli/settings.py` reads the three sources by it. Whatever is
wrong is a `ConfigError` before anything starts.
"""

from __future__ import annotations

import dataclasses
import itertools
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from spegel_gossip.config import setting, values
from spegel_gossip.config.setting import Setting
from spegel_gossip.config.values import Discovery, LogFormat, LogLevel, SeedAddress, Store
from spegel_gossip.errors import ConfigError
from spegel_gossip.hosts.values import ConfigPath, RegistryUrl
from spegel_gossip.oci.filters import ContentFilter
from spegel_gossip.oci.reference import DOCKER_HUB, Reference
from spegel_gossip.oci.resolve_policy import ResolvePolicies, ResolvePolicy
from spegel_gossip.oci.tag_policy import TagPolicies
from spegel_gossip.replication.spares.placement import ABUNDANT
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.space import FreeSpaceFloor
from spegel_gossip.swim.address import Address
from spegel_gossip.transfer.config import TransferConfig

if TYPE_CHECKING:
    from spegel_gossip.net.wire.tls import TlsFiles

# Read from instances: with slots a class attribute is a descriptor, not the default.
_CONTAINERD: Final = ContainerdConfig()
_TRANSFER: Final = TransferConfig()

_EVERYWHERE: Final = frozenset({"::", "0.0.0.0"})  # noqa: S104 - compared, not bound


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """What one node is told, checked; `check_surroundings` then looks at the machine."""

    node_name: str = field(
        default_factory=socket.gethostname,
        metadata={
            setting.KEY: Setting(
                "node-name",
                values.parse_node_name,
                "NAME",
                "This node's name, unique in the cluster: the Kubernetes node's name.",
                default_text="the host name",
            )
        },
    )
    advertise_address: str | None = setting.about(
        "advertise-address",
        values.parse_advertise_address,
        "IP",
        "The address by which the other nodes reach this one.",
        default=None,
        default_text="by the routes to the seeds",
    )
    registry_listen: Address = setting.about(
        "registry-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Where containerd finds its mirror; keep it on loopback.",
        default=Address("127.0.0.1", 29500),
    )
    peer_listen: Address = setting.about(
        "peer-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Where the other nodes reach this one, UDP and TCP alike; [::] takes IPv4 too.",
        default=Address("::", 29501),
    )
    status_listen: Address = setting.about(
        "status-listen",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "Where metrics and readiness are served, read only.",
        default=Address("127.0.0.1", 29502),
    )
    status_loopback: bool = setting.about(
        "status-loopback",
        None,
        "",
        "Also serve the status port on 127.0.0.1, where `kubectl port-forward` connects.",
        default=False,
    )
    admin_socket: Path | None = setting.about(
        "admin-socket",
        values.parse_socket_path,
        "PATH",
        "The Unix socket by which the other commands talk to the running node.",
        default=None,
        default_text="admin.sock in the state directory",
    )
    state_dir: Path = setting.about(
        "state-dir",
        values.parse_path,
        "DIR",
        "What must survive a restart: the boot number, the remembered members, when tags were seen. "
        "Made if its parent exists.",
        default=Path("/var/lib/spegel-gossip"),
    )
    cluster_name: str = setting.about(
        "cluster-name",
        values.parse_label,
        "NAME",
        "The cluster this node belongs to; nodes of other clusters are not listened to.",
        default="spegel-gossip",
    )
    cluster_key_file: Path | None = setting.about(
        "cluster-key-file",
        values.parse_path,
        "FILE",
        "The cluster's keys, one a line, as `spegel-gossip keyring new` prints them; "
        "the first encrypts, all decrypt.",
        default=None,
        default_text="none: required unless `--plaintext`",
    )
    plaintext: bool = setting.about(
        "plaintext",
        None,
        "",
        "Run without a cluster key: whoever reaches the peer port is believed. With "
        "`--cluster-key-file` as well, both ways are understood: a stage between the two.",
        default=False,
    )
    seeds: tuple[SeedAddress, ...] = setting.about(
        "seed",
        values.parse_seeds,
        "HOST[:PORT]",
        "A member to join through; without a port, the port of `--peer-listen`.",
        default=(),
        is_many=True,
        default_text="none: a cluster of one",
    )
    seed_dns: str | None = setting.about(
        "seed-dns",
        values.parse_seed_dns,
        "NAME",
        "A DNS name all of whose addresses are members to join through; "
        "`_peers-udp._udp.NAME` for SRV records.",
        default=None,
        default_text="none",
    )
    discovery: Discovery | None = setting.about(
        "discovery",
        values.one_of(Discovery),
        "static|dns|kubernetes",
        "Where seeds come from: `--seed` alone, or `--seed-dns` or `--kubernetes-service` too.",
        default=None,
        default_text="what the settings given are for, else static",
    )
    kubernetes_service: str | None = setting.about(
        "kubernetes-service",
        values.parse_kubernetes_service,
        "[NAMESPACE/]NAME",
        "A Service all of whose EndpointSlices' addresses are members to join through; "
        "the API server is asked with the pod's ServiceAccount.",
        default=None,
        default_text="none",
    )
    zone: str = setting.about(
        "zone",
        values.parse_zone,
        "ZONE",
        "The topology zone of this node; holders of the same zone are asked first.",
        default="",
        default_text="none",
    )
    zone_from_node: bool = setting.about(
        "zone-from-node",
        None,
        "",
        "Without `--zone`, ask the API server once for the Kubernetes node's zone.",
        default=False,
    )
    store: Store = setting.about(
        "store",
        values.one_of(Store),
        "containerd|layout",
        "Whose content this node shares: containerd's, or that of an OCI image layout, a directory.",
        default=Store.CONTAINERD,
    )
    containerd_address: Path = setting.about(
        "containerd-address",
        values.parse_socket_path,
        "PATH",
        "containerd's socket; it may come and go.",
        default=_CONTAINERD.address,
    )
    containerd_namespace: str = setting.about(
        "containerd-namespace",
        values.parse_namespace,
        "NAME",
        "The containerd namespace whose content is shared.",
        default=_CONTAINERD.namespace,
    )
    containerd_root: Path = setting.about(
        "containerd-root",
        values.parse_path,
        "DIR",
        "containerd's root directory, from whose files blobs are served.",
        default=_CONTAINERD.root,
    )
    keep_layers: bool = setting.about(
        "keep-layers",
        None,
        "",
        "Keep the layers of pulled images where containerd would discard them after unpacking.",
        default=True,
        has_negative=True,
    )
    keep_layers_budget: int | None = setting.about(
        "keep-layers-budget",
        values.parse_size,
        "SIZE",
        "The maximum total size of those layers on this node: `50GiB`.",
        default=None,
        default_text="none: only `--min-free-space` applies",
    )
    min_free_space: FreeSpaceFloor = setting.about(
        "min-free-space",
        values.parse_free_space,
        "PERCENT|SIZE",
        "With less free space on containerd's disk, the mirror keeps nothing new and releases what it kept.",
        default=FreeSpaceFloor(percent=25),
    )
    min_copies: int = setting.about(
        "min-copies",
        values.parse_count,
        "COUNT",
        "Keep each image complete on at least this many nodes, by adding spare copies.",
        default=1,
    )
    min_copies_matches: tuple[re.Pattern[str], ...] = setting.about(
        "min-copies-match",
        values.parse_image_patterns,
        "REGEX",
        "Apply `--min-copies` only to images whose repository or full name matches.",
        default=(),
        is_many=True,
        default_text="none: all images",
    )
    spare_budget: int = setting.about(
        "spare-budget",
        values.parse_size,
        "SIZE",
        "The maximum total size of the spare copies on this node.",
        default=50 << 30,
        default_text="`50GiB`",
    )
    spare_delay: float = setting.about(
        "spare-delay",
        values.parse_interval,
        "DURATION",
        "How long a copy must be missing or surplus before a spare is added or dropped.",
        default=30.0,
        default_text="`30s`",
    )
    spare_ttl: float = setting.about(
        "spare-ttl",
        values.parse_interval,
        "DURATION",
        "How long spares are kept after the last node stopped holding the image for its own use.",
        default=7 * 86_400.0,
        default_text="`7d`",
    )
    layout_root: Path | None = setting.about(
        "layout-root",
        values.parse_path,
        "DIR",
        "The image layout that is shared with `--store layout`. Made if its parent exists.",
        default=None,
        default_text="layout in the state directory",
    )
    mirror_registries: tuple[RegistryUrl, ...] = setting.about(
        "mirror-registry",
        values.parse_registry_urls,
        "URL",
        "A registry to be a mirror of.",
        default=(),
        is_many=True,
        default_text="none: all registries",
    )
    default_registry: str = setting.about(
        "default-registry",
        values.parse_default_registry,
        "HOST",
        "The registry meant by a request that names none.",
        default=DOCKER_HUB,
    )
    registry_filters: tuple[re.Pattern[str], ...] = setting.about(
        "registry-filter",
        values.parse_registry_filters,
        "REGEX",
        "Images whose `registry/repository[:tag]` it matches, at any place, are neither served nor "
        "advertised.",
        default=(),
        is_many=True,
        default_text="none",
    )
    resolve_policies: ResolvePolicies = setting.about(
        "resolve-policy",
        ResolvePolicies.parse,
        "REGEX=POLICY",
        "When the cluster may resolve an image of a matching `registry/repository` in place of the registry: "
        "`fallback` (imports, and outages), `registry` (never) or `cluster` (always, without a credential "
        "check). The first match wins.",
        default=ResolvePolicies(),
        is_many=True,
        default_text="none: `fallback` for all",
    )
    tag_policies: TagPolicies = setting.about(
        "tag-policy",
        values.parse_tag_policies,
        "REGEX=POLICY",
        "Replaces `fallback` for matching tags: the cluster resolves them `never`, always (`cluster`), or "
        "for a time after the registry did (`fresh:30s`), without a credential check. The first match wins.",
        default=TagPolicies.parse(()),
        is_many=True,
        default_text="none",
    )
    repository_scope: bool = setting.about(
        "repository-scope",
        None,
        "",
        "Serve a digest under a repository only if an image of that repository on this node reaches it.",
        default=False,
    )
    hosts_dir: ConfigPath = setting.about(
        "hosts-dir",
        ConfigPath.parse,
        "DIR",
        "containerd's `config_path`: the directory of its `hosts.toml` files, or a list, `A:B`.",
        default=ConfigPath((Path("/etc/containerd/certs.d"),)),
    )
    mirror_address: Address | None = setting.about(
        "mirror-address",
        values.parse_listen_address,
        "ADDRESS:PORT",
        "This mirror's address in `hosts.toml`, where containerd reaches it at another one than "
        "`--registry-listen`: behind a `hostPort`.",
        default=None,
        default_text="the address of `--registry-listen`",
    )
    write_hosts: bool = setting.about(
        "write-hosts",
        None,
        "",
        "Write `hosts.toml` so that containerd uses this mirror, and again where others write it anew.",
        default=False,
        has_negative=True,
    )
    swarm: bool = setting.about(
        "swarm",
        None,
        "",
        "One node of the cluster fetches a blob from the registry, the others read it from there as it "
        "arrives. Without, each node that asks before the first one is done goes to the registry itself.",
        default=True,
        has_negative=True,
    )
    max_uploads: int = setting.about(
        "max-uploads",
        values.parse_count,
        "COUNT",
        "How many blobs are sent to other nodes at the same time; whoever asks for one more is told "
        "to go elsewhere.",
        default=_TRANSFER.max_uploads,
    )
    max_partial_uploads: int = setting.about(
        "max-partial-uploads",
        values.parse_count,
        "COUNT",
        "How many blobs that still arrive here are sent on at the same time; whoever asks for one "
        "more is named other nodes.",
        default=_TRANSFER.max_partial_uploads,
    )
    upload_limit: int | None = setting.about(
        "upload-limit",
        values.parse_size,
        "SIZE",
        "Bytes a second for all uploads to other nodes together: `100MiB`. Each upload has 64KiB at "
        "least, so that a lower limit than 16MiB allows fewer than 256 of them.",
        default=_TRANSFER.upload_rate,
        default_text="none",
    )
    drop_cache_above: int | None = setting.about(
        "drop-cache-above",
        values.parse_size,
        "SIZE",
        "Blobs of this size and more leave the page cache once they were sent, for nodes whose "
        "workloads need the memory: `1GiB`.",
        default=None,
        default_text="none: what was sent stays cached",
    )
    peer_tls_cert: Path | None = setting.about(
        "peer-tls-cert",
        values.parse_path,
        "FILE",
        "This node's certificate (PEM), for TLS between the nodes. All three or none, on all nodes or "
        "on none; read again when they change.",
        default=None,
        default_text="none: signed requests, blob bytes in clear",
    )
    peer_tls_key: Path | None = setting.about(
        "peer-tls-key",
        values.parse_path,
        "FILE",
        "The key of `--peer-tls-cert` (PEM).",
        default=None,
        default_text="none",
    )
    peer_tls_ca: Path | None = setting.about(
        "peer-tls-ca",
        values.parse_path,
        "FILE",
        "The authority whose certificates the other nodes must show (PEM).",
        default=None,
        default_text="none",
    )

    log_level: LogLevel = setting.about(
        "log-level",
        values.parse_log_level,
        "debug|info|warning|error",
        "The least important lines that are logged.",
        default=LogLevel.INFO,
    )
    log_format: LogFormat = setting.about(
        "log-format",
        values.parse_log_format,
        "json|console",
        "One JSON object a line, or text for people.",
        default=LogFormat.JSON,
    )

    def __post_init__(self) -> None:
        """Refuse settings that contradict each other."""
        _ = self.peer_tls
        if self.upload_limit is not None:
            TransferConfig(upload_rate=self.upload_limit)
        _check_min_copies(self.min_copies, self.store)
        _check_key_choice(self.cluster_key_file, is_plaintext=self.plaintext)
        _check_discovery(self.seed_source, self.seed_dns, self.kubernetes_service)
        _check_ports(
            {
                "--registry-listen": self.registry_listen,
                "--peer-listen": self.peer_listen,
                "--status-listen": self.status_listen,
            }
        )
        # Neither need have been given: the host's name and the state directory decide them.
        values.named("--node-name", values.parse_node_name, self.node_name)
        values.named("--admin-socket", values.parse_socket_path, str(self.admin_socket_path))

    @property
    def peer_tls(self) -> TlsFiles | None:
        """The files of TLS between the nodes; None for none.

        Raises:
            ConfigError: some of the three were given, and not all.
        """
        files = (self.peer_tls_cert, self.peer_tls_key, self.peer_tls_ca)
        if files == (None, None, None):
            return None
        certificate, key, authority = files
        if certificate is None or key is None or authority is None:
            raise ConfigError(
                "--peer-tls-cert, --peer-tls-key and --peer-tls-ca belong together: give all three, or none"
            )
        # Only here: it brings trio and the log along, which take longer to import than all the rest.
        from spegel_gossip.net.wire.tls import TlsFiles

        return TlsFiles(certificate, key, authority)

    @property
    def admin_socket_path(self) -> Path:
        """Where the admin socket is, given or not."""
        return admin_socket_path(self.admin_socket, self.state_dir)

    @property
    def containerd(self) -> ContainerdConfig:
        """The containerd whose content is shared."""
        return ContainerdConfig(
            address=self.containerd_address, namespace=self.containerd_namespace, root=self.containerd_root
        )

    @property
    def mirror(self) -> Address:
        """Where containerd finds this mirror, given or not."""
        return self.mirror_address or self.registry_listen

    @property
    def layout_root_path(self) -> Path:
        """Where the image layout is, given or not."""
        return self.layout_root or self.state_dir / "layout"

    @property
    def seed_source(self) -> Discovery:
        """Where seeds come from, given or not."""
        if self.discovery is not None:
            return self.discovery
        if self.kubernetes_service is not None:
            return Discovery.KUBERNETES
        return Discovery.STATIC if self.seed_dns is None else Discovery.DNS

    @property
    def content_filter(self) -> ContentFilter:
        """What is served and advertised at all."""
        return ContentFilter(self.registry_filters, frozenset(url.host for url in self.mirror_registries))

    def copies_wanted(self, name: Reference) -> int:
        """Return how many nodes should hold an image. Spares are useless if it needs the registry anyway."""
        patterns, texts = self.min_copies_matches, (f"{name.registry}/{name.repository}", str(name))
        is_selected = not patterns or any(pattern.search(text) for pattern in patterns for text in texts)
        is_served = self.content_filter.allows(name.registry, name.repository, name.tag)
        has_fallback = self.resolve_policies.policy_of(name) is not ResolvePolicy.REGISTRY
        return self.min_copies if is_selected and is_served and has_fallback else 1


SETTINGS: Final[dict[str, Setting]] = {
    item.name: item.metadata[setting.KEY] for item in dataclasses.fields(NodeConfig)
}
"""By name of the field, in the order of the help text."""


def default_of(name: str) -> object:
    """Return the default of a field of `NodeConfig`."""
    item = next(item for item in dataclasses.fields(NodeConfig) if item.name == name)
    return item.default if item.default_factory is dataclasses.MISSING else item.default_factory()


def admin_socket_path(admin_socket: Path | None, state_dir: Path) -> Path:
    """Return where the admin socket is when `admin_socket` may not have been given."""
    return admin_socket or state_dir / "admin.sock"


def _check_min_copies(count: int, store: Store) -> None:
    if count > ABUNDANT:
        raise ConfigError(
            f"--min-copies is limited to {ABUNDANT}: use `prefetch` to put an image on every node"
        )
    if count > 1 and store is not Store.CONTAINERD:
        raise ConfigError("--min-copies needs --store containerd: leave it out on this node")


def _check_key_choice(key_file: Path | None, *, is_plaintext: bool) -> None:
    """Refuse to run unsealed unless that was asked for.

    Raises:
        ConfigError: there is neither a key nor `--plaintext`.
    """
    if key_file is None and not is_plaintext:
        raise ConfigError(
            "--cluster-key-file is missing: make a key with `spegel-gossip keyring new` and give the same "
            "file to every node, or give --plaintext to trust whoever reaches the peer port"
        )


def _check_discovery(source: Discovery, seed_dns: str | None, service: str | None) -> None:
    """Refuse a source of seeds without what it asks for, and settings that no source uses.

    Raises:
        ConfigError: one is missing, or too many.
    """
    if source is Discovery.DNS and seed_dns is None:
        raise ConfigError("--discovery dns needs --seed-dns: give the DNS name whose addresses are members")
    if source is Discovery.KUBERNETES and service is None:
        raise ConfigError(
            "--discovery kubernetes needs --kubernetes-service: give the Service whose endpoints are members"
        )
    # With kubernetes, DNS may be asked as well: two ways in are better than one.
    if source is Discovery.STATIC and seed_dns is not None:
        raise ConfigError("--seed-dns contradicts --discovery static: leave one of them out")
    if source is not Discovery.KUBERNETES and service is not None:
        raise ConfigError(f"--kubernetes-service contradicts --discovery {source}: leave one of them out")


def _check_ports(listeners: Mapping[str, Address]) -> None:
    """Refuse listeners that would take each other's port.

    Raises:
        ConfigError: two of them would.
    """
    for (other_flag, other), (flag, address) in itertools.combinations(listeners.items(), 2):
        is_everywhere = bool(_EVERYWHERE & {address.host, other.host})
        if address.port == other.port and (is_everywhere or address.host == other.host):
            raise ConfigError(f"{flag} {address} takes the port of {other_flag} {other}: give another port")
