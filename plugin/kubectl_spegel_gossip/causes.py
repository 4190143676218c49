"""The table of the causes of a failed pull: how each shows in the kubelet's error, its reason and its remedy.

To add a cause, add a row. The first row that matches explains the error, so a specific row comes before a
general one. The codes are a public interface, and the mirror uses the same code for the same cause.

Reasons and remedies are templates, with these values:

`image`, `node`, `registry`  the image, the pod's node and the image's registry
`host`                       the host of the request that failed, or else the registry
`response`                   the HTTP status and the server's message in brackets, or nothing
`words`                      the part of the error that the row has matched
`login`, `fix_login`         what the pod has for a login, and what to do about it
`login_source`               where the login that containerd has sent came from
`suggestion`                 a question about similar names that the cluster holds, or nothing
`holders`                    the nodes that have pulled the image
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from kubectl_spegel_gossip.output import PROGRAM
from kubectl_spegel_gossip.pull_error import PullError

# A message often has the repository's name, so these patterns avoid matching a part of a name.
POLICY_WORDS: Final = (
    r"(?i)(?<!\S)(vulnerab\w+|unsigned|not signed|quarantined?|blocking policy|policy violation)(?![\w/-])"
)
BACKEND_WORDS: Final = (
    r"(?i)failed to connect|dial tcp|connection re(fused|set)|bad connection|i/o timeout|deadline exceeded"
    r"|unexpected EOF|SQLSTATE |database (system )?is "
)

_MAY_BE_HIDDEN: Final = "some registries also hide private images in this way ({login}: {fix_login})"


@dataclass(frozen=True)
class Sign:
    """`error` matches containerd's own words, which end with any HTTP status, and `says` the message."""

    error: str
    says: str = ""
    phrase: str = ""


@dataclass(frozen=True)
class Cause:
    code: str
    signs: tuple[Sign | str, ...]
    reason: str
    remedy: str

    status: int = 0
    """The HTTP status that containerd leaves out of such an error."""

    refined_by: tuple[str, ...] = ()
    """The codes of the mirror's that say more about the same status. A probe reads the whole response."""

    is_hidden: bool = False
    """Whether the error says nothing about the registry, so that a probe may stand in for it."""

    is_before_pull: bool = False
    """Whether the kubelet has not asked containerd at all."""

    is_outage: bool = False
    """Whether peers may serve the image instead."""

    @property
    def names_login(self) -> bool:
        """Whether the answer says what the pod has for a login, because another one may get the image."""
        return "{fix_login}" in self.remedy

    def words_in(self, error: PullError) -> str | None:
        """Return the words of the error that show this cause, or None if it shows another."""
        for one in self.signs:
            sign = Sign(one) if isinstance(one, str) else one
            found = re.search(sign.error, error.own_words)
            if found and re.search(sign.says, error.message) and sign.phrase in error.phrase:
                return found[0]
        return None


CAUSES: Final = (
    # The kubelet
    Cause(
        "invalid-name",
        (r"couldn't parse image (name|reference)|invalid reference format|^InvalidImageName$",),
        "the image's name is not valid",
        "write it as REGISTRY/REPOSITORY:TAG, with the repository in lower case, and without https://, "
        "spaces or unfilled variables",
        is_before_pull=True,
    ),
    Cause(
        "never-pull",
        (r"with pull policy of Never|^ErrImageNeverPull$",),
        "the pod has imagePullPolicy: Never, and the kubelet does not find the image on {node}",
        "set imagePullPolicy: IfNotPresent, or import the image on {node} with `ctr -n k8s.io images import`",
        is_before_pull=True,
    ),
    Cause(
        "kubelet-limit",
        (r"pull QPS exceeded",),
        "the kubelet has reached its own limit on pulls per second",
        "wait for its next attempt, or raise registryPullQPS and registryBurst in the kubelet's "
        "configuration",
        is_before_pull=True,
    ),
    Cause(
        "runtime-down",
        (r"dial unix \S+|error reading from server: EOF|^RegistryUnavailable$",),
        "the kubelet cannot reach containerd on {node}",
        "check that containerd runs there, and see its log",
        is_before_pull=True,
    ),
    # A verifier's reason can quote any other error.
    Cause(
        "verifier",
        (r"image verifier \S+ blocked pull|SignatureValidationFailed",),
        "an image verifier on {node} rejects the image",
        "see the verifier's reason in the error, and use an image that it accepts",
    ),
    # containerd reports the error of its first host, which is the mirror.
    Cause(
        "hidden-download",
        (Sign(r": 502$", phrase="the mirror left this download"),),
        "the cause is unknown: a download from the registry failed, and containerd reports only the mirror's "
        "response",
        "to see the registry's response, pull the image with the pod's login on a machine without the mirror",
        is_hidden=True,
    ),
    Cause(
        "hidden",
        (r'"registry-error:', r'"http://(127\.0\.0\.1|localhost|\[::1\]):\d+/\S*[?&]ns=\S*": '),
        "the cause is unknown: the registry failed or refused the pull, and containerd reports only its "
        "request to the mirror",
        "find the registry's error in containerd's log on {node}",
        is_hidden=True,
    ),
    Cause(
        "error-expired",
        (r'^Back-off pulling image "[^"]*"$|^ImagePullBackOff$|^ErrImagePull$',),
        "the cause is unknown: the kubelet waits to try again, and no event has its last error",
        "run this command again after the next attempt, which comes within 5 minutes",
        is_hidden=True,
    ),
    # The node
    Cause(
        "disk-full",
        (r"no space left on device|disk quota exceeded",),
        "containerd's disk on {node} has no space or no inodes left for the image",
        "free some space on that disk, for example with `crictl rmi --prune`, or enlarge it",
    ),
    Cause(
        "disk-error",
        (r"read-only file system|input/output error",),
        "containerd cannot write to its disk on {node} ({words})",
        "check that disk and the kernel's log",
    ),
    Cause(
        "hosts-file",
        (r"unable to (read|load) CA cert|failed to load X509 key pair|unable to read (CERT|KEY) file",),
        "containerd cannot read a certificate or a key that is configured for {registry}",
        "correct `ca` or `client` in the registry's hosts.toml on {node}, or put the file there",
    ),
    # The image
    Cause(
        "platform",
        (r"no match for platform in manifest",),
        "the image is not built for the platform of {node}",
        "push the image for that platform too, or schedule its pods by the node label kubernetes.io/arch",
    ),
    Cause(
        "web-page",
        (r"text/html|invalid character '<'",),
        "{registry} responds with a web page, and not as a registry",
        "check the registry's address, and whether a proxy, a login page or a maintenance page is in front "
        "of it",
        is_outage=True,
    ),
    Cause(
        "old-format",
        (r"prettyjws|(?i:schema ?1\b)",),
        "the registry has sent a manifest of Docker's schema 1, which containerd no longer supports, or "
        "plain text in place of a manifest",
        "build and push the image again with a current tool; if it is recent, check for a proxy's notice",
    ),
    Cause(
        "not-an-image",
        (r"mismatched image rootfs and manifest layers|unsupported (config )?media ?type",),
        "the name belongs to an artifact that is not a container image, such as a Helm chart or a signature",
        "check the repository and the tag",
    ),
    Cause(
        "corrupt",
        (r"unexpected commit (digest|size)|failed size validation|wrong diff id|unexpected digest",),
        "the downloaded bytes do not match the image's digest",
        f"see `{PROGRAM} doctor --node {{node}}` for a peer that sends corrupt data; otherwise check any "
        "proxy in front of the registry, and delete and push the image again",
    ),
    Cause(
        "truncated",
        (r"short read: expected",),
        "a download was shorter than the image's manifest says",
        "check for a proxy or a firewall that cuts downloads or replaces them with a page, and the "
        "registry's storage",
    ),
    # TLS
    Cause(
        "plain-http",
        (r"server gave HTTP response to HTTPS client|does not look like a TLS handshake",),
        "{host} speaks plain HTTP, but containerd expects HTTPS",
        'serve the registry with TLS, or set `server = "http://{host}"` in its hosts.toml on each node',
    ),
    Cause(
        "certificate-expired",
        (r"x509: certificate has expired or is not yet valid",),
        "the certificate of {host} has expired or is not yet valid",
        "renew the certificate, or correct the clock of {node}",
    ),
    Cause(
        "certificate-name",
        (r"x509: (certificate is (not )?valid for|cannot validate certificate for|certificate relies on)",),
        "the certificate of {host} is not valid for that name",
        "use a name that the certificate has, or add this one to its subject alternative names",
    ),
    Cause(
        "unknown-ca",
        (r"x509: certificate signed by unknown authority",),
        "containerd does not trust the CA that has signed the certificate of {host}",
        "add the CA to the node's system store and restart containerd, or set `ca` in the registry's "
        "hosts.toml; also check that the server sends its intermediate certificates",
    ),
    Cause(
        "client-certificate",
        (r"remote error: tls: (certificate required|(bad|unknown|expired) certificate)",),
        "{host} requires a client certificate, and containerd has none that it accepts",
        "set `client` in the registry's hosts.toml on each node",
    ),
    # The network
    Cause(
        "proxy",
        (
            r"proxyconnect .*",
            r'(?<=": )(Forbidden|Proxy Authentication Required)',
            r'(?<=": )(Bad Gateway|Service Unavailable|Gateway Timeout)',
            r"(?<=: )407$",
        ),
        "containerd cannot reach {host} through its proxy ({words})",
        "check HTTPS_PROXY and NO_PROXY in containerd's environment on {node}, and that the proxy may and "
        "can reach {host}",
        is_outage=True,
    ),
    Cause(
        "dns",
        (r"lookup [^\s:]+( on \S+)?: .*",),
        "{node} cannot resolve the name of {host} ({words})",
        "check the host in the image's name, and the node's DNS",
        is_outage=True,
    ),
    Cause(
        "unreachable",
        (
            r"connection refused|no route to host|network is unreachable",
            r"dial tcp \S+ i/o timeout",
        ),
        "{node} cannot connect to {host} ({words})",
        "check that the server is running at that address, and that no firewall blocks it",
        is_outage=True,
    ),
    Cause(
        "timeout",
        (r"TLS handshake timeout|timeout awaiting response headers|i/o timeout|context deadline exceeded",),
        "{host} did not respond in time ({words})",
        "check the registry's load, and the network path to it",
        is_outage=True,
    ),
    Cause(
        "connection-closed",
        (
            r"(?<=: )(unexpected )?EOF\b",
            r"connection reset by peer|closed idle connection|broken pipe|stream error",
        ),
        "the connection to {host} was closed early ({words})",
        "check the registry, and any load balancer, proxy or firewall in front of it",
        is_outage=True,
    ),
    Cause(
        "cancelled",
        (r"context canceled",),
        "the pull was cancelled, as containerd does when no data arrives for its image_pull_progress_timeout",
        "check the network path to the registry and the load on the node's disk, or raise that timeout",
    ),
    # The registry's response
    Cause(
        "rate-limit",
        (r": 429$",),
        "the registry limits the rate of pulls{response}",
        "wait until the limit ends, or pull with a login that has a higher limit",
    ),
    Cause(
        "backend",
        (Sign(r": (40[013]|5\d\d)$", says=BACKEND_WORDS),),
        "the registry reports a failure of its own{response}",
        "check the services behind the registry, such as its database or its upstream registry",
        is_outage=True,
    ),
    Cause(
        "policy",
        (
            r": (412|451)$",
            Sign(r": 403$", says=POLICY_WORDS),
            Sign(r"failed to copy: (?!.*failed to authorize).*/manifests/\S+: 403$", says="."),
        ),
        "the registry blocks the image{response}",
        "check the image's vulnerability scan and signature in the registry, and use an image that its "
        "policy allows, or ask its administrator for an exemption",
    ),
    Cause(
        "download-refused",
        (r"failed to copy: (?!.*failed to authorize).*: 403$",),
        "the image's name was resolved, but a download is refused{response}",
        "check that the registry's storage, such as a bucket or a CDN, accepts its credentials and this "
        "node's address, and whether the registry's policy blocks the image",
    ),
    Cause(
        "login-rejected",
        (r"failed to fetch oauth token.*: 401$",),
        "the registry rejects the login{response}",
        "correct the username and the password in {login_source}, or renew them if they have expired",
        refined_by=("backend",),
    ),
    Cause(
        "denied",
        (r": 401$|pull access denied|no basic auth credentials",),
        "the registry denies access to the image{response}, and {login}",
        "{fix_login}; also check the image name, because many registries deny a repository that does not "
        "exist",
        status=401,
        refined_by=("backend",),
    ),
    Cause(
        "forbidden",
        (r": 403$",),
        "the registry refuses the pull{response}, and {login}",
        "{fix_login}; also check the image name, and whether the registry's policy blocks the image or a "
        "firewall blocks the node's address",
        refined_by=("backend", "policy", "node-blocked"),
    ),
    Cause(
        "token-service",
        (r"failed to fetch \w+ token.*: (404|5\d\d)$",),
        "the registry's token service fails{response}",
        "check the service that issues the registry's tokens",
        refined_by=("backend",),
        is_outage=True,
    ),
    Cause(
        "server-error",
        (r": 5\d\d$",),
        "the registry, or a server in front of it, fails{response}",
        "check the registry's log or status page, and its storage and database",
        refined_by=("backend",),
        is_outage=True,
    ),
    Cause(
        "blob-missing",
        (r"failed to copy: .*(content at \S+ not found|from remote: not found|: 404$)",),
        "the image's name was resolved, but the registry says `not found` for a part of the image",
        "push the image again; if the registry is a proxy cache, check its upstream registry",
    ),
    Cause(
        "not-found",
        (r"(^|: |\[)[^\s/]+/\S+[:@]\S+: not found|: 404$",),
        "the registry says that it does not have {image}",
        "{suggestion}check the image name, and that it has been pushed; for a proxy cache, check its "
        f"upstream registry; {_MAY_BE_HIDDEN}",
        status=404,
        refined_by=("no-route", "not-found-or-no-route", "cache-miss"),
    ),
    # `not-found`, if a node has pulled the image under this name.
    Cause(
        "not-served",
        (),
        "the registry has lost the image or hides it from this pod: it says `not found`, although {holders} "
        "pulled the image from it",
        "{login}, so {fix_login}; if the image was deleted, push the image again, and for a proxy cache, "
        "check its upstream registry",
    ),
)

UNKNOWN: Final = Cause("unknown", (), "the cause is unknown", "")

BY_CODE: Final = {cause.code: cause for cause in CAUSES}


def cause_of(error: PullError) -> tuple[Cause, str]:
    """Return the cause that an error shows, and the words that show it."""
    for cause in CAUSES:
        if (words := cause.words_in(error)) is not None:
            return cause, words
    return UNKNOWN, ""
