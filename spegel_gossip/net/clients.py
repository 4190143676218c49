"""Classifies HTTP clients by their ability to fall back from the mirror to the upstream registry.

A *sticky* client downloads a whole image from the host that served its first manifest.
See docs/tasks/other-clients.md.
"""

import re
from enum import Enum, auto
from typing import Final, NamedTuple, Self

from spegel_gossip.admission.entry import COOKIE
from spegel_gossip.net.http.head import Request

_RUNTIME: Final = re.compile(r"(?:^|[\s(])(?:containerd|docker|buildkit|nerdctl)[\w-]*/", re.IGNORECASE)

_CONTAINERS_IMAGE: Final = re.compile(r"(?:containers|libpod|podman|buildah|cri-o|skopeo)/", re.IGNORECASE)

_CONTAINERD: Final = re.compile(r"(?:containerd|docker/.* containerd-client)/v?([0-9]{1,4})\.([0-9]{1,4})")
"""Docker's containerd image store pulls with containerd's library, whose release it names."""

_CONTAINERD_ACCEPTS: Final = re.compile(r"(?:\w+/[\w.+-]+, )+\*/\*")

_SCRIPTS: Final = re.compile(r"curl|wget|python|spegel-gossip", re.IGNORECASE)
"""Matches the user agents of command-line tools, which must not be mistaken for lazy-loading snapshotters.

The snapshotters (stargz, SOCI) may send a generic user agent, so they are identified by ruling out these
tools.
"""

# A repository name cannot contain a colon, so an underscore may separate the port.
_LOCATION: Final = re.compile(r"(?P<host>[a-z0-9.-]+)(?:[_:](?P<port>[0-9]+))?/(?P<repository>.+)")

_DROPPED_HEADERS: Final = frozenset({"authorization", "proxy-authorization", "cookie", "cookie2"})
"""Go drops these at a redirect. containerd sends its `registry.headers` to all hosts, the mirror included."""


class Client(Enum):
    RUNTIME = auto()
    """containerd, Docker or BuildKit, which can repeat any failed request at the upstream registry."""

    STICKY = auto()
    """podman, CRI-O or Buildah, which fall back to the registry only on the first manifest request.

    If a later request fails, these clients retry the whole pull.
    """

    STICKY_NO_RETRY = auto()
    """A client that pulls a whole image from one host, and does not retry a failed pull.

    This covers skopeo, and unknown clients that put the registry's name in the URL path.
    """

    STICKY_UNQUALIFIED = auto()
    """A podman-like client whose request does not say which upstream registry the image belongs to.

    The mirror therefore cannot ask the registry whether the image is public.
    """

    OTHER = auto()

    @property
    def is_sticky(self) -> bool:
        return self not in {Client.RUNTIME, Client.OTHER}

    def without_ns(self, *, has_location: bool) -> Client:
        """Reclassify for a request without `ns`. `has_location` is whether the path names the registry."""
        if has_location:
            return Client.STICKY_NO_RETRY if self is Client.OTHER else self
        return Client.STICKY_UNQUALIFIED if self.is_sticky else self


class ContainerdRelease(NamedTuple):
    major: int
    minor: int

    @classmethod
    def of(cls, user_agent: str) -> Self | None:
        """Return containerd's release from its own or Docker's User-Agent, or None for other clients."""
        match = _CONTAINERD.match(user_agent)
        return None if match is None else cls(int(match[1]), int(match[2]))

    @property
    def has_response_timeout(self) -> bool:
        """Whether a pull from a silent registry fails, so that the kubelet retries it."""
        return self >= (2, 3)

    @property
    def checks_resolving_get(self) -> bool:
        """Whether it looks at the status of a `GET` with which it resolves a name."""
        return self >= (2, 3)

    @property
    def requeues_downloads(self) -> bool:
        """Whether a download that fails at one host waits behind all others before it tries the next."""
        return self >= (2, 1)

    @property
    def ranks_errors(self) -> bool:
        """Whether a mirror's 404 can hide the registry's error when containerd resolves a name."""
        return self >= (2, 0)


def user_agent_of(request: Request) -> str:
    """Return the User-Agent, or containerd's own if its `registry.headers` have replaced that.

    Only containerd's library sends both `ns` and such an `Accept`. Any release copes with the responses for
    a recent one.
    """
    agent = request.headers.get("user-agent", "")
    if identify(agent) is not Client.OTHER or _SCRIPTS.match(agent):
        return agent
    is_containerd = (
        _CONTAINERD_ACCEPTS.fullmatch(request.headers.get("accept", "")) and "ns" in request.query()
    )
    return "containerd/2.3" if is_containerd else agent


def may_be_runtime(request: Request) -> bool:
    """Return whether containerd's library may have sent a request, even to a URL that a pod has chosen.

    Such a URL need not have `ns`, and the pod also chooses the media type. Only the end of `Accept` is sure.
    """
    agent = request.headers.get("user-agent", "")
    if (client := identify(agent)) is not Client.OTHER:
        return client is Client.RUNTIME
    return request.headers.get("accept", "").endswith("*/*") and not _SCRIPTS.match(agent)


def is_for_name(request: Request) -> bool:
    """Return whether containerd sends a request to resolve a name, and not to download.

    A download accepts one media type. A `GET` for a name, which makes up for a header or fetches the text of
    a 403, accepts several.
    """
    return request.method == "HEAD" or request.headers.get("accept", "").count(",") > 1


def loses_headers(request: Request) -> bool:
    """Return whether a redirect would drop one of the request's headers, apart from the mirror's cookie."""
    return any(request.headers[name] != COOKIE for name in _DROPPED_HEADERS.intersection(request.headers))


def is_other_program(request: Request, *, daemon_version: str) -> bool:
    """Return whether Docker or nerdctl has sent a request with containerd's library.

    The library's version ends with `+unknown`. Most builds of the daemon replace that, but not all.
    """
    agent = user_agent_of(request)
    is_library = agent.endswith("+unknown") and agent != f"containerd/{daemon_version}"
    return is_library or agent.startswith("docker/")


def identify(user_agent: str) -> Client:
    if _RUNTIME.search(user_agent):
        return Client.RUNTIME
    if not _CONTAINERS_IMAGE.match(user_agent):
        return Client.OTHER
    return Client.STICKY_NO_RETRY if user_agent.lower().startswith("skopeo/") else Client.STICKY


def split_location(name: str) -> tuple[str | None, str]:
    """Split `REGISTRY/REPOSITORY` into its two parts. Any other name gives `(None, name)`."""
    match = _LOCATION.fullmatch(name)
    if match is None or not ("." in match["host"] or match["host"] == "localhost"):
        return None, name
    return ":".join(filter(None, match.group("host", "port"))), match["repository"]


def is_lazy_probe(range_header: str | None, user_agent: str) -> bool:
    """Return whether a request is the two-byte test read of a lazy-loading snapshotter (stargz or SOCI).

    The snapshotter keeps using the host that serves this read for as long as the layer is mounted.
    """
    return range_header == "bytes=0-1" and not _SCRIPTS.match(user_agent)
