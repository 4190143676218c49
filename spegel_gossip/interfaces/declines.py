"""Every reason for which the mirror leaves a request to the registry, grouped by where it is checked.

Responses, the log and `explain` take their words from here. `endpoint/decline.py` words the response for
containerd. The modules that the comments name are in `endpoint/`, unless a path says otherwise.
"""

from enum import Enum

from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference


class DeclineReason(Enum):
    # -- any request: `mirror.py`, `keyless.py`, `pause.py` and `rules.py`
    NO_COOKIE = "the request lacks the cookie or the key of the mirror's entry in hosts.toml"
    """A pod may have sent containerd here, with `urls` in its manifest or with a redirect."""

    NO_KEY = "a client without the key of the mirror's entry in hosts.toml gets only public images"
    """The image is private, is not known to be public, or is on no node."""

    TEST_PULL = "this is a test pull"
    """The mirror has started the pull itself, to see how containerd fares at the registry."""

    LAZY_LOADING = (
        "lazy-loading snapshotters must read layers from the registry, so that running containers do not "
        "depend on the mirror"
    )
    """The request is the probe with which such a snapshotter chooses its host."""

    PAUSED = "the mirror is paused"
    """It still finishes the pulls whose name it has resolved."""

    FILTERED = "a filter excludes the image"
    """This also covers a stored blob that only excluded images have."""

    # -- a name that must be resolved: `resolving/choice.py` and `resolving/decision.py`
    ONLY_THE_REGISTRY = "--resolve-policy allows only the registry to resolve this image"
    """The policy is `registry`, so not even an outage counts."""

    TAG_NEVER = "the policy for this tag is `never`"
    """The tag therefore has the policy `registry`."""

    TAG_TOO_OLD = "the digest that the cluster has for the tag is too old"
    """This and the next apply where the cluster resolves tags by choice, and not because of an outage."""

    TAG_INCOMPLETE = "no node has a complete image with this tag"
    """Serving the manifest would start a pull that peers cannot finish."""

    REGISTRY_DECIDES = "the upstream registry resolves image names and checks credentials unless it is down"
    """The usual case, and also that of an outage that is not proved or of an image that no node has.

    containerd can resolve a name with a request for a blob too, which is declined alike.
    """

    IMPORTED = "the image was imported on a node, and the resolve policy does not share it"
    """No probe can show that the registry lacks the name."""

    NOT_PUBLIC_IMAGE = "the policy `public` covers only images that are known to need no pull secret"
    """The image is private, or no survey has shown yet that it is public."""

    UNKNOWN_LOGIN = "no node has pulled this image with this pull secret, as the policy `login` requires"
    """The cluster would have served a pod whose login has a grant."""

    CONTRADICTED = "the registry gives another node a different image for this name, or refuses it"
    """Only this node has no route or is rate limited, or a probe has seen the tag move before the outage."""

    NO_MANIFEST = "no node could supply the manifest"
    """The cluster would have resolved the name, but its holders are gone or do not respond."""

    # -- a download by digest: `manifests.py`, `blobs.py`, `resolving/scope.py` and `manifest_downloads.py`
    NO_HOLDER = "no peer sends it"
    """No node has it and this one should fetch it for all, or the registry is likely to be faster."""

    PEERS_FAILED = "the peers that might have it have failed"
    """Its owners or all of its holders do not respond."""

    NOT_A_MANIFEST = "the digest is not that of a manifest"
    """Only the registry can say what error that deserves."""

    FOREIGN_MANIFEST = "no node holds the manifest for this repository"
    """Otherwise a login for one repository would open the manifests of all others."""

    REGISTRY_SENDS_MANIFESTS = "the registry that resolves a name also sends its manifests"
    """The registry can then block the image, and sees that the image is in use."""

    BLOCKED = "the registry has blocked the download of this manifest"
    """An outage does not lift the block."""

    # -- podman and its relatives, which cannot fall back once they have a manifest: `sticky.py`
    NOT_PUBLIC = "the image is not known to be public"
    """The registry would never check this client's login."""

    MAY_BE_SIGNED = "the image may have a signature, which only the registry has"
    """The client looks for signatures only on the host that served the manifest."""

    TOO_MANY_MANIFESTS = "the image has too many manifests, or nests them too deeply"
    """The mirror cannot check that the cluster has all of it."""

    FAILED_RECENTLY = "a recent pull of this image from the cluster failed"
    """The retry must not fail in the same way."""

    HOLDERS_SILENT = "the nodes that hold the image did not respond"
    """The directory may still list a node that has just died."""

    MISSING_PLATFORM = "the cluster lacks the image for this platform"
    """The mirror has served the index, so this attempt fails, and its retry uses the registry."""

    # -- builds inside pods, which also get some of the reasons above: `pods/`
    NOT_LISTED = "--pod-image does not list the repository"
    """This also covers a request that names no registry."""

    HAS_URLS = "the manifest sends its clients to other hosts"
    """No node may store such a manifest for a pod."""

    CLIENT_LIMIT = "this client has asked for too many images"
    """The node's pull limit at the registry is for all of its pods."""

    BUSY = "this node is serving too many builds"
    """The node's own pulls need memory and probes too."""

    NO_SOURCE = "neither the cluster nor the registry sends it to this node"
    """The build's own route or login may fare better."""

    def words(self, detail: str = "") -> str:
        return f"{self.value} ({detail})" if detail else self.value


class DeferredToRegistryError(SpegelGossipError):
    """The mirror declines a request, so that the client falls back to the upstream registry."""

    def __init__(self, reason: DeclineReason, detail: str = "") -> None:
        self.reason = reason
        super().__init__(reason.words(detail))


class RegistryDownError(SpegelGossipError):
    """A probe of the registry failed. containerd shows this error if its own attempt fails too."""

    def __init__(self, reason: DeclineReason, message: str) -> None:
        self.reason = reason
        super().__init__(message)


class ForeignManifestError(SpegelGossipError):
    def __init__(self, name: Reference) -> None:
        super().__init__(f"no node holds the manifest {name}")


class NotAManifestError(SpegelGossipError):
    """The digest exists, but its content is not a manifest."""

    def __init__(self, digest: Digest) -> None:
        super().__init__(f"{digest} is not a manifest")
