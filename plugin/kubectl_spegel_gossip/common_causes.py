"""What `why` and the mirror's `doctor IMAGE` both say about a cause of a failed pull.

The two are installed apart, and each must work without the other. So the mirror's package has a symlink to
this file, and its wheel gets a copy. This file must import nothing from either package.
"""

from typing import Final

# A status can mislead: without its database, Harbor responds with 401 to everyone. So some causes also depend
# on the registry's message. It often has the repository's name, so the patterns avoid matching a part of one.
POLICY_WORDS: Final = (
    r"(?i)(?<!\S)(vulnerab\w+|unsigned|not signed|quarantined?|blocking policy|policy violation)(?![\w/-])"
)
BACKEND_WORDS: Final = (
    r"(?i)failed to connect|dial tcp|connection re(fused|set)|bad connection|i/o timeout|deadline exceeded"
    r"|unexpected EOF|SQLSTATE |database (system )?is "
)

IF_PROXIED: Final = "; if {node} needs a proxy, check HTTPS_PROXY in containerd's environment"

REMEDIES: Final = {
    "backend": "check the services behind the registry, such as its database or its upstream registry",
    "blob-missing": "push the image again; if the registry is a proxy cache, check its upstream registry",
    "certificate-expired": "renew the certificate, or correct the clock of {node}",
    "certificate-name": "use a name that the certificate has, or add this one to its subject alternative "
    "names",
    "connection-closed": "check the registry, and any load balancer, proxy or firewall in front of it",
    "destination-policy": "have the registry name its token service and its storage by https:// URLs, at "
    "public addresses or at addresses of the same class as its own, such as private ones",
    "dns": "check the spelling of that name, and the node's DNS",
    "download-refused": "check that the registry's storage, such as a bucket or a CDN, accepts its "
    "credentials and this node's address, and whether a firewall or the registry's policy blocks the image",
    "platform": "push the image for {wanted} too, or schedule its pods by the node label kubernetes.io/arch",
    "policy": "check the image's vulnerability scan and signature in the registry, and use an image that its "
    "policy allows, or ask its administrator for an exemption",
    "rate-limit": "try again later, or pull with a login that has a higher limit",
    "server-error": "check the registry's log or status page, and its storage and database",
    "timeout": "check the registry's load, and the network path to it",
    "token-service": "check the service that issues the registry's tokens",
    "unreachable": "check that the server is running at that address, and that no firewall blocks it",
    "web-page": "check the registry's address, and whether a proxy, a login page or a maintenance page is in "
    "front of it",
}
"""Templates, by the cause's code. Remedies that depend on the pod or on the probe are in `causes.py`."""
