"""How this node's containerd pulls, and how the mirror gets into that path.

hosts              writes, repairs and removes the hosts.toml files
containerd_config  reads containerd's own configuration
model              the configuration, directories, hosts and trust, each known or unknown
entries            finds out whether the mirror's entries have its cookie and TLS
redirect_policy    decides whether containerd's destination policy lets the mirror redirect to a host
own_login          identifies the login that containerd uses for a pull without a secret
"""
