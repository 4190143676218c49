"""All node settings, with their types, defaults and help texts.

Each field of `NodeConfig` defines a flag of `run`, an environment variable, a TOML key and a row of
docs/reference/settings.md. `cli/settings.py` reads the three sources. An invalid setting raises `ConfigError`
before anything starts.

    node       `NodeConfig`, which joins the next five groups
    cluster    the node's identity, its listeners and discovery
    storage    the content store, kept layers, spare copies and warming
    pulls      filters, policies and hosts.toml
    pods       the port for builds inside pods
    transfers  uploads, and TLS between nodes
    setting    how a field defines a flag
    values     the parser of each kind of value
    paths      checks of the files and directories that settings name
"""

from spegel_gossip.config.cluster import STARTUP_TAINT_TIMEOUT, admin_socket_path
from spegel_gossip.config.node import SETTINGS, NodeConfig, default_of

__all__ = ["SETTINGS", "STARTUP_TAINT_TIMEOUT", "NodeConfig", "admin_socket_path", "default_of"]
