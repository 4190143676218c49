"""The settings of transfers between nodes."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from spegel_gossip.config import setting, values
from spegel_gossip.errors import ConfigError
from spegel_gossip.transfer.config import TransferConfig
lazy from spegel_gossip.net.wire.tls import TlsFiles

# Defaults are read from an instance, because the class attributes of a slotted dataclass are descriptors.
_TRANSFER: Final = TransferConfig()


@dataclass(frozen=True, kw_only=True)
class TransferSettings:
    swarm: bool = setting.switch(
        "swarm",
        "When several nodes need the same new blob, one of them fetches it from the registry and streams it "
        "to the rest. If disabled, nodes share only blobs that are fully downloaded.",
        default=True,
        has_negative=True,
    )
    bypass_slow_peers: bool = setting.switch(
        "bypass-slow-peers",
        "Switch a pull from peers to the registry when the peers are too slow. Turning this off saves "
        "registry traffic, but a slow peer can then delay a pull indefinitely.",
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
        "This node's PEM certificate, for TLS between nodes under a CA of your own. Requires "
        "`--peer-tls-key` and `--peer-tls-ca`, and the same CA on all other nodes. The files are reloaded "
        "when they change.",
        default=None,
        default_text="the certificate is derived from the cluster key",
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

    @property
    def peer_tls(self) -> TlsFiles | None:
        """The operator's files for TLS between nodes (certificate, key and CA), or None.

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
        return TlsFiles(certificate, key, authority)

    def _check_transfers(self) -> None:
        _ = self.peer_tls
        if self.upload_limit is not None:
            TransferConfig(upload_rate=self.upload_limit)
