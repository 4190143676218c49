"""What the twins go through. Every default is the plain case, so a shrunk scenario prints as a few words."""

from dataclasses import dataclass, fields

STATUSES = (403, 404, 429, 500, 502, 503)
FIREWALL_FAULTS = ("refused", "dropped")
DNS_FAULTS = ("no such host", "DNS timeout")
NETWORK_FAULTS = (*FIREWALL_FAULTS, *DNS_FAULTS, "no backend")
"""These concern a whole host, whatever the step. A load balancer with no backend closes each connection."""

LONG_FAULTS = ("silent", "dropped", "DNS timeout")
"""containerd waits for a timeout."""


class _Terse:
    def __repr__(self):
        values = ((one, getattr(self, one.name)) for one in fields(self))
        given = [f"{one.name}={value!r}" for one, value in values if value != one.default]
        return f"{type(self).__name__}({', '.join(given)})"


@dataclass(frozen=True, repr=False)
class Fault(_Terse):
    response: int | str = 503
    """A status, "web page", "slow", "silent", "closed", or one of `NETWORK_FAULTS`."""

    step: str = "all"
    """"all", "check" (`/v2/`), "token", "name" (its resolution), "manifest", "blobs" or one "layer"."""

    host: str = "registry"
    """"registry", which includes its token service and its CDN, or "cache"."""

    delay: float = 0.0
    is_once: bool = False
    """Whether only the pull's first such request is hit, and the first of any test pulls."""


@dataclass(frozen=True, repr=False)
class Pull(_Terse):
    login: str = "right"
    """"right", "wrong" or "none"."""

    by_digest: bool = False
    faults: tuple[Fault, ...] = ()

    is_retried: bool = False
    """Whether the kubelet retries a failure. A pull that is promised outage cover is always retried."""

    keeps_image: bool = False
    """Whether the image stays on the twins for the next pull."""


@dataclass(frozen=True, repr=False)
class Change(_Terse):
    what: str
    """The name of an entry in `changes.CHANGES`."""


@dataclass(frozen=True, repr=False)
class Move(_Terse):
    """A host gets a new address. A pod keeps the old one if the host is in /etc/hosts."""

    old_address: int | str = "refused"
    """How the old address responds afterwards: a `Fault.response` that does not concern DNS."""

    host: str = "registry"
    """"registry", "token" or "cache"."""


@dataclass(frozen=True, repr=False)
class Story(_Terse):
    """One registry, the node's files for it, and what happens."""

    steps: tuple[Pull | Change | Move, ...] = (Pull(),)

    name: str = "name"
    """A key of `places.NAMES`."""

    speaks: str = "TLS"
    """"TLS", "HTTP" or "both"."""

    trust: str = "public"
    """The certificate: "public", "expired", or one of a private CA, which is "unknown" or named in the
    "node's store", by "ca" in hosts.toml or by a "ca.crt", or which hosts.toml excuses with "skip_verify"."""

    access: str = "open"
    """"open", tokens for a "public" or "private" repository, tokens for "members" only, or "Basic"."""

    hosts_file: str = "none"
    """A key of `hosts_files.STYLES`."""

    cache: str = "none"
    """A cache that is "full", "empty", "slow to miss", "dead" or "private", or "none"."""

    cache_resolves: bool = True
    """Whether the cache has the capability `resolve`."""

    quirk: str = "none"
    """The registry sends "no digest" header, allows "no HEAD" for tags, or "redirects" all to its CDN."""

    has_node_login: bool = False
    """Whether containerd's configuration has the login, as k3s writes it."""

    needs_header: bool = False
    """Whether the registry refuses a request without the secret header in hosts.toml."""

    streams_pages: bool = False
    """Whether its web pages lack a `Content-Length`."""

    error_body: str = "none"
    """The body of an error response: "none", "JSON", "text" or "HTML"."""

    has_cdn: bool = False
    in_etc_hosts: bool = False
    latency: float = 0.0
    layers: int = 2
    has_index: bool = False
    is_held: bool = True

    @property
    def has_settings(self):
        """Whether containerd needs more than the registry's URL."""
        return self.trust in {"ca", "ca.crt", "skip_verify"} or self.needs_header or self.is_loopback

    @property
    def is_loopback(self):
        return self.name.startswith("localhost") or self.name == "127.0.0.1:port"


@dataclass(frozen=True, repr=False)
class Setup(_Terse):
    """The node. Both twins and the peer are alike."""

    platform: str = "aks"
    is_old_format: bool = False
    """Whether containerd 2.x has a configuration file of version 2."""

    discards_layers: bool = False
    pulls_locally: bool = False

    header: str = "none"
    """The name of a header in `registry.headers`, or "none"."""

    proxy: str = "none"
    """containerd's proxy, which the mirror lacks: "none", "optional", or "required" by a firewall."""


@dataclass(frozen=True, repr=False)
class Scenario(_Terse):
    stories: tuple[Story, ...]
    setup: Setup = Setup()
