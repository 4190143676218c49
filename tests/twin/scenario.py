"""What the twins go through. Every default is the plain case, so a shrunk scenario prints as a few words."""

from dataclasses import dataclass, fields, replace

SERVER_ERRORS = (500, 502, 503, 504, 522)
STATUSES = (403, 404, 429, *SERVER_ERRORS)
FIREWALL_FAULTS = ("refused", "dropped")
DNS_FAULTS = ("no such host", "DNS timeout")
NETWORK_FAULTS = (*FIREWALL_FAULTS, *DNS_FAULTS, "no backend")
"""These concern a whole host, whatever the step. A load balancer with no backend closes each connection."""

LONG_FAULTS = ("silent", "dropped", "DNS timeout")
"""containerd waits for a timeout."""

DNS_TIMEOUT = 3
"""Seconds that a node waits for the response to one DNS query."""

OUTAGES = (*SERVER_ERRORS, "web page", "notice", "no route", "closed", "silent", *NETWORK_FAULTS)


class _Terse:
    def __repr__(self):
        values = ((one, getattr(self, one.name)) for one in fields(self))
        given = [f"{one.name}={value!r}" for one, value in values if value != one.default]
        return f"{type(self).__name__}({', '.join(given)})"


@dataclass(frozen=True, repr=False)
class Fault(_Terse):
    response: int | str = 503
    """A status, "web page", a "notice" in plain text, "slow", "silent", "closed", a network fault, or
    "no route", which is a proxy's 404. The status 404 is the registry's own."""

    step: str = "all"
    """"all", "check" (`/v2/`), "token", "name" (its resolution), "authorized" (the same, after the
    challenge), any "manifest" download, that of the "platform" manifest, all requests for manifests by their
    "digests", "blobs", or only some blobs: all "layers", the first "layer" or the "last layer". No layer is
    requested before the config."""

    host: str = "registry"
    """"registry", which includes its token service and its CDN, or "cache"."""

    delay: float = 0.0
    is_once: bool = False
    """Whether only the pull's first such request is hit, and the first of any test pulls."""

    repository: str = ""
    """The only repository that is hit, if any."""

    share: float = 1.0
    """The share of the requests that is hit, at random."""

    is_for_guests: bool = False
    """Whether requests with a login, or with a token for one, are spared."""

    spares: str = "nothing"
    """What a gateway before the registry lets through, and a probe lacks: a "header" of `registry.headers`,
    the "address" of containerd's proxy, or a client "certificate"."""

    def hits(self, repository):
        return self.repository in {"", repository}

    @property
    def depends_on_login(self):
        """Whether it lies behind the challenge, where the mirror cannot know that it hits logins too."""
        return self.step in {"token", "authorized"}

    @property
    def is_outage(self):
        is_whole = not self.is_once and self.share == 1 and self.spares == "nothing"
        return self.host == "registry" and self.response in OUTAGES and is_whole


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

    is_of_blocked_tag: bool = False
    """Whether the pod wants a tag that the peer holds, that the registry lacks, and that the caches block."""

    is_of_decoy: bool = False
    """Whether the pod wants a tenant's image, which lists the layers of the usual one and lacks them."""

    has_neighbour: bool = False
    """Whether another pod pulls the repository's usual tag at the same time."""


@dataclass(frozen=True, repr=False)
class Pod(_Terse):
    image: int = 0

    at: str = "peer"
    """Where the image is when the story begins: at the "peer", on the "node" itself, or "nowhere".

    A "slow peer" has a large image, whose layers fill containerd's download slots for a while.
    """

    login: str = "right"
    by_digest: bool = False

    after: float = 0.0
    """Seconds after the previous pod's pull has ended, or after it has begun if they pull at once."""

    @property
    def repository(self):
        return f"team/{self.at.replace(' ', '-')}-{self.image}"


@dataclass(frozen=True, repr=False)
class Phase(_Terse):
    pods: tuple[Pod, ...] = (Pod(),)
    faults: tuple[Fault, ...] = ()
    at_once: bool = False

    lasts_on: float = 0.0
    """Seconds for which the phase goes on after its last pull, so that later requests are counted."""

    @property
    def has_large_image(self):
        return any(pod.at == "slow peer" for pod in self.pods)


@dataclass(frozen=True, repr=False)
class Queue(_Terse):
    """Many pods on one node. Each phase begins as soon as the previous one has ended."""

    phases: tuple[Phase, ...]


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

    steps: tuple[Pull | Queue | Change | Move, ...] = (Pull(),)

    name: str = "name"
    """A key of `places.NAMES`."""

    speaks: str = "TLS"
    """"TLS", "HTTP" or "both"."""

    network: str = "public"
    """The class of the hosts' addresses: "public" or "private"."""

    token_network: str = "same"  # noqa: S105 - no secret
    """That of the token service: the "same", "public", "private", or "loopback" in plain HTTP."""

    trust: str = "public"
    """The certificate: "public", "expired", or one of a private CA, which is "unknown" or named in the
    "node's store", by "ca" in hosts.toml or by a "ca.crt", or which hosts.toml excuses with "skip_verify"."""

    access: str = "open"
    """"open", tokens for a "public" or "private" repository, tokens for "members" only, or "Basic"."""

    hosts_file: str = "none"
    """A key of `hosts_files.STYLES`."""

    cache: str = "none"
    """A cache that is "full", "empty", "slow to miss", "dead" or "private", or "none".

    Before Docker Hub it may also be "failing" or "silent", have only its "own" tag, or be "hiding" all its
    images from guests behind a 404.
    """

    second_cache: str = "none"

    is_cache_public: bool = False
    """Whether the first cache is `mirror.gcr.io`."""

    cache_resolves: bool = True
    """Whether the cache has the capability `resolve`."""

    quirk: str = "none"
    """The registry sends "no digest" header, allows "no HEAD" for tags, or "redirects" all to its CDN."""

    twins_login: str = "none"
    """containerd's own login: the "right" or a "wrong" one in its configuration, as k3s writes it, a "header"
    or a "wrong header" with `Authorization` in hosts.toml, or "none"."""

    peer_login: str = "none"

    first_login: str = "right"
    """The `Pull.login` of the pulls that bring the images to their holders."""

    needs_header: bool = False
    """Whether the registry refuses a request without the secret header in hosts.toml."""

    twins_lack_header: bool = False
    """Whether only the peer has that header."""

    has_certificate: bool = False
    """Whether hosts.toml names a client certificate, in a file that the mirror's pod does not mount."""

    streams_pages: bool = False
    """Whether its web pages lack a `Content-Length`."""

    error_body: str = "none"
    """One of `wording.ERROR_BODIES`."""

    status_line: str = "standard"
    """"standard", "no phrase", "no space", "own phrase" or "misleading"."""

    has_cdn: bool = False
    in_etc_hosts: bool = False
    latency: float = 0.0
    layers: int = 2
    has_index: bool = False
    is_held: bool = True

    @property
    def pods(self):
        phases = (phase for step in self.steps if isinstance(step, Queue) for phase in step.phases)
        return [pod for phase in phases for pod in phase.pods]

    @property
    def pulls(self):
        return [step for step in self.steps if isinstance(step, Pull)]

    @property
    def caches(self):
        """The kind of each cache, by its role."""
        kinds = {"cache": self.cache, "second cache": self.second_cache}
        return {role: kind for role, kind in kinds.items() if kind != "none"}

    @property
    def has_local_token_service(self):
        return self.token_network == "loopback"  # noqa: S105 - no secret

    @property
    def admits_guests(self):
        return self.access in {"open", "public"} and not self.needs_header

    @property
    def has_blocked_tag(self):
        return any(pull.is_of_blocked_tag for pull in self.pulls)

    def own_login(self, node):
        return self.peer_login if node == "peer" else self.twins_login

    def headers(self, node):
        """Return the keys of `hosts_files.HEADERS` that a node's hosts.toml has."""
        has_key = self.needs_header and (node == "peer" or not self.twins_lack_header)
        return ({"key"} if has_key else set()) | ({self.own_login(node)} & {"header", "wrong header"})

    @property
    def has_headers(self):
        return bool(self.headers("mirrored"))

    @property
    def has_settings(self):
        """Whether containerd needs more than the registry's URL."""
        has_tls_settings = self.trust in {"ca", "ca.crt", "skip_verify"} or self.has_certificate
        return has_tls_settings or self.has_headers or self.is_loopback

    @property
    def is_loopback(self):
        return self.name.startswith("localhost") or self.name == "127.0.0.1:port"


@dataclass(frozen=True, repr=False)
class Setup(_Terse):
    """The node. Both twins and the peer are alike, apart from the logins that a story gives them."""

    platform: str = "aks"
    is_old_format: bool = False
    """Whether containerd 2.x has a configuration file of version 2."""

    discards_layers: bool = False

    downloads: int = 3
    """CRI's `max_concurrent_downloads`, or 0 for no limit. Only the default uses the transfer service."""

    transfer_downloads: int = 3
    """The transfer service's own `max_concurrent_downloads`."""

    header: str = "none"
    """The name of a header in `registry.headers`, or "none"."""

    is_header_in_drop_in: bool = False
    """Whether that header is in conf.d, which the newest containerd reads without being told."""

    policy: str = "public"
    """The resolve policy of all images: "public", which is the mirror's default, "login" or "fallback"."""

    proxy: str = "none"
    """containerd's proxy, which the mirror lacks: "none", "optional", or "required" by a firewall."""

    @property
    def checks_logins(self):
        return self.policy == "login"


@dataclass(frozen=True, repr=False)
class Scenario(_Terse):
    stories: tuple[Story, ...]
    setup: Setup = Setup()

    def under(self, policy):
        """Return the scenario with another policy in place of the default."""
        return (
            replace(self, setup=replace(self.setup, policy=policy)) if self.setup.policy == "public" else self
        )
