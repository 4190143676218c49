"""What happens in a simulated cluster. The `repr` of a scenario is Python that rebuilds it.

Times are seconds after the cluster has settled, rates are Mbit/s, and nodes are positions in `nodes`:

    app = Image("registry.test/app:v1", layers("app", 8 * MB))
    slow_route = Scenario(
        nodes=(Node(route=2), Node(), Node()),
        images=(app,),
        events=(Pull(0, 0, app.name), Pull(1, 1, app.name)),
    )
"""

from dataclasses import MISSING, dataclass, fields, replace
from math import inf
from typing import Literal

MB = 1_000_000
DAY = 86_400
REGISTRY = "registry.test"

WITH_DESTINATION_POLICY = "2.4.4"
"""This containerd forbids the mirror's redirects, because every registry here is private and in clear."""


class _Value:
    def __repr__(self):
        given = (
            repr(value) if field.default is MISSING else f"{field.name}={value!r}"
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        )
        return f"{type(self).__name__}({', '.join(given)})"


value = dataclass(frozen=True, repr=False)


@value
class Site(_Value):
    """A place with one link to all other sites. Registries are equally near every site, as behind a CDN."""

    name: str
    latency: float = 0
    """Seconds from this site to the backbone. A round trip between two sites takes twice the sum."""
    rate: float = inf


@value
class Node(_Value):
    down: float = 1000
    up: float | None = None
    """None means the same as `down`."""
    route: float | None = None
    """A limit on what this node receives from registries."""
    latency: float = 0.0001
    """Seconds from this node to the switch."""
    loss: float = 0
    """The share of this node's packets to other nodes that get lost. Its route to registries is clean."""
    queue: float = 0
    """Seconds for which packets from other nodes wait while a download from a registry fills this link."""
    zone: str = ""
    site: Site = Site("home")
    cpu: float | None = None
    """The mirror's CPU limit in cores."""
    clock: float = 0
    """Seconds by which this node's wall clock is ahead."""
    containerd: str = "2.4.3"
    discards_layers: bool = False
    disk: float = inf
    """The rate at which containerd writes. Unpacking writes twice a layer's size."""
    unpack: float = 1600
    """The rate at which containerd's CPU time unpacks a layer, counted in compressed bytes."""
    ingest: float = inf
    """The rate at which its CPU time hashes and stores a download."""
    slots: int = 3
    """containerd's `max_concurrent_downloads`."""
    settings: tuple[tuple[str, str], ...] = ()
    """Flags of this node's mirror, which override the scenario's."""


@value
class Cache(_Value):
    """Another host in hosts.toml, between the mirror and the registry, on the registry's link.

    | kind    | behaviour                                                   |
    |---------|-------------------------------------------------------------|
    | public  | serves the public images, also while the registry is down   |
    | popular | serves only those in the project `library`                  |
    | own     | serves only those that the registry lacks, to anyone        |
    | proxy   | downloads a manifest that it lacks, even to answer a `HEAD` |
    | open    | also serves the private ones to anyone, as Spegel does      |
    | private | serves every image to a login, and refuses guests with 401  |
    | hiding  | the same, but a guest's token gets a 404                    |
    | empty   | responds with 404                                           |
    | failing | responds with 503                                           |
    | silent  | accepts requests, and never responds                        |
    | dead    | each connection fails after 3 s, as when ARP gets no answer |
    """

    kind: Literal[
        "public", "popular", "own", "proxy", "open", "private", "hiding", "empty", "failing", "silent", "dead"
    ]
    path: str = ""
    """A path below `/v2`, such as `/hub`, which hosts.toml gives with `override_path`."""
    hesitation: float = 0
    """Seconds before each response."""
    host: str = ""
    """A well-known name, such as `mirror.gcr.io`."""


@value
class Registry(_Value):
    host: str = REGISTRY
    rate: float = 1000
    per_connection: float | None = None
    latency: float = 0.01
    hesitation: float = 0
    """Seconds before each response."""
    has_logins: bool = False
    """Whether requests need a bearer token, if only an anonymous one."""
    refuses_guests_with: int = 401
    """The status for a private repository and an anonymous token."""
    has_html_root: bool = False
    """Whether `/v2/` is an empty page of type text/html, as on registry.k8s.io."""
    cache: Cache | None = None
    second_cache: Cache | None = None
    drops_probes: bool = False
    """Whether a firewall drops the mirrors' packets to the registry and its caches, but not containerd's."""
    is_hosted: bool = False
    """Whether connections pay for TLS and slow start, and tokens and blobs come from two further hosts."""
    manifest_turn: float = 0
    """Seconds that a manifest's download takes, during which all other such downloads get a 429."""
    ignores_redirected_logins: bool = False
    """Imitates a containerd that sends no login after a redirect."""

    @property
    def caches(self):
        """The caches by host name, in the order of hosts.toml."""
        caches = {f"cache-{self.host}": self.cache, f"second-cache-{self.host}": self.second_cache}
        return {cache.host or name: cache for name, cache in caches.items() if cache}

    @property
    def token_host(self):
        return f"auth.{self.host}" if self.is_hosted else self.host

    @property
    def blob_host(self):
        return f"cdn.{self.host}" if self.is_hosted else self.host


@value
class Layer(_Value):
    """Equal values are the same blob."""

    name: str
    size: int


def layers(name, *sizes):
    return tuple(Layer(f"{name}{number}", int(size)) for number, size in enumerate(sizes))


@value
class Image(_Value):
    name: str
    layers: tuple[Layer, ...]
    is_private: bool = False
    held_by: tuple[int, ...] = ()
    """The nodes that pulled the image before their mirrors started."""
    has_index: bool = False
    """Whether the name points to an index, which also lists another platform."""
    blocked_with: int | None = None
    """The status with which the registry and its cache refuse only the `GET` of the platform's manifest."""
    is_only_in_caches: bool = False
    """Whether the registry itself lacks the image, which somebody has pushed to its caches."""
    copy_of: str | None = None
    """The name of an image with the same layers, whose digest this one shares."""
    lacks: tuple[Layer, ...] = ()
    """The layers that the manifest lists, although the image's repository does not have them."""

    @property
    def registry(self):
        return self.name.partition("/")[0]

    @property
    def repository(self):
        return self.name.partition(":")[0]

    @property
    def size(self):
        return sum(layer.size for layer in set(self.layers))


@value
class Pull(_Value):
    """A pod needs an image. The kubelet retries a failed pull after 10 s, then after 20 s, and so on."""

    at: float
    node: int
    name: str
    has_login: bool = False
    cancel_after: float = inf
    retries: int = 2

    registry = Image.registry


@value
class Push(_Value):
    """The registry gets a new image, which may move a tag."""

    at: float
    image: Image


@value
class Import(_Value):
    at: float
    node: int
    image: Image


@value
class Remove(_Value):
    at: float
    node: int
    name: str


@value
class Corrupt(_Value):
    """Bytes flip in a node's copy of a layer, if it has one."""

    at: float
    node: int
    layer: Layer


@value
class StepClock(_Value):
    at: float
    node: int
    seconds: float


@value
class SkipTime(_Value):
    """Every wall clock moves on, as if nothing had happened for that long."""

    at: float
    seconds: float


@value
class Expire(_Value):
    """A registry deletes each manifest that has had no push and no `GET` for `unused_for` seconds."""

    at: float
    unused_for: float
    registry: str = REGISTRY


@value
class DeclareOutage(_Value):
    at: float
    node: int
    duration: float
    registry: str = REGISTRY


@value
class Pause(_Value):
    """`spegel-gossip pause` runs on a node, which pauses every mirror, and `resume` after `duration`."""

    at: float
    node: int
    duration: float = inf


@value
class ChangeRate(_Value):
    """A registry's total rate and its rate per connection become `factor` times those in its `Registry`."""

    at: float
    factor: float
    registry: str = REGISTRY


@value
class RemoveCache(_Value):
    """A registry's caches leave hosts.toml."""

    at: float
    registry: str = REGISTRY


@value
class NodeFault(_Value):
    """What dies or stops is started again after `duration`. Only a mirror that stops says goodbye.

    On a busy CPU, the mirror and containerd run for a `time_slice`, and then wait for up to ten more.
    A full disk has no free space, and fails the mirror's writes. Those of pulls still succeed.
    """

    at: float
    node: int
    kind: Literal[
        "node dies",
        "mirror dies",
        "mirror stops",
        "mirror hangs",
        "containerd dies",
        "containerd hangs",
        "disk hangs",
        "disk full",
        "cpu busy",
        "tcp blocked",
        "udp blocked",
    ]
    duration: float = inf
    time_slice: float = 0.05


@value
class Partition(_Value):
    """The `nodes` reach each other and the registries, but no other node."""

    at: float
    nodes: tuple[int, ...]
    duration: float = inf


@value
class RegistryFault(_Value):
    """A registry responds with the status `kind`, responds `delay` late, or fails in a named way.

    A silent registry accepts requests, and responds when the fault ends. One that hangs also stops the
    responses that it has begun. One that spoils changes the last byte of each response.
    """

    at: float
    kind: int | Literal["late", "silent", "hangs", "spoils", "refuses", "unreachable", "no such host"]
    duration: float = inf
    requests: Literal["all", "blobs", "manifests", "downloads", "digests", "anonymous", "check"] = "all"
    """`downloads` are all `GET`s of content, `digests` all requests for a manifest by its digest, and
    `check` is `/v2/`."""
    node: int | None = None
    """The only node that is affected."""
    delay: float = 0
    registry: str = REGISTRY
    layer: Layer | None = None
    """The only blob that is affected."""


@value
class Observe(_Value):
    """Count the traffic between the mirrors for a while, and then the entries in one mirror's tables."""

    at: float
    node: int
    duration: float


@value
class Inspect(_Value):
    """List what each node's containerd stores. The run lasts at least until then."""

    at: float


@value
class ListImages(_Value):
    """`spegel-gossip images` runs on a node."""

    at: float
    node: int


@value
class Scenario(_Value):
    nodes: tuple[Node, ...]
    images: tuple[Image, ...]
    events: tuple
    registries: tuple[Registry, ...] = (Registry(),)
    settings: tuple[tuple[str, str], ...] = ()
    """The mirrors' flags without dashes, such as `("min-copies", "2")`."""
    can_redirect: bool = True
    """If False, the mirror's entry in hosts.toml has a setting, so a declined download queues again."""
    age: float = 5
    """Seconds for which the mirrors run before time 0."""
    seed: int = 0
    """Seeds the nodes' randomness and the order in which tasks run."""

    def all(self, *kinds):
        return [event for event in self.events if isinstance(event, kinds)]

    def settings_of(self, number):
        return dict((*self.settings, *self.nodes[number].settings))

    def registry(self, host):
        return next(one for one in self.registries if one.host == host)


def with_other_digests(scenario, salt):
    """Rename all layers. Digests decide the owners on the ring, and containerd's order of requests."""

    def renamed(image):
        return replace(image, layers=tuple(replace(one, name=f"{one.name}-{salt}") for one in image.layers))

    return replace(scenario, images=tuple(map(renamed, scenario.images)))
