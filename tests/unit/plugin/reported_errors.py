"""Errors with the structure of those in public bug reports and in the twin test, from containerd 1.2 to 2.x.

The names, addresses and messages are invented, and the causes are model-labelled.
"""

from typing import NamedTuple

DIGEST = "sha256:" + "5a" * 32

HUB = "docker.io/acme/api:1.4"
ECR = "123456789012.dkr.ecr.eu-north-1.amazonaws.com/acme/api:1.4"
ECR_PUBLIC = "public.ecr.aws/acme/api:1.4"
GCR = "gcr.io/acme/api:1.4"
ACR = "acme.azurecr.io/acme/api:1.4"
GHCR = "ghcr.io/acme/api:1.4"
QUAY = "quay.io/acme/api:1.4"
OWN = "registry.example.com/acme/api:1.4"

_MOUNT = "/var/lib/containerd/tmpmounts/containerd-mount42"
_OVERLAY = "failed to unpack image on snapshotter overlayfs"
_EXTRACT = f"failed to extract layer {DIGEST}"
_OPEN = "failed to copy: httpReadSeeker: failed open"
_OLD_OPEN = "failed to copy: httpReaderSeeker: failed open"
_GUEST = "failed to authorize: failed to fetch anonymous token"
_MEMBER = "failed to authorize: failed to fetch oauth token"
_GET = "unexpected status from GET request to"


class Report(NamedTuple):
    image: str
    error: str
    cause: str
    says: tuple[str, ...] = ()
    """Words that the reason or the remedy must have."""


def host(image):
    return image.partition("/")[0].replace("docker.io", "registry-1.docker.io")


def url(image, path="manifests/1.4"):
    return f"https://{host(image)}/v2/acme/api/{path}"


def token_url(server):
    return f"https://{server}/token?scope=repository%3Aacme%2Fapi%3Apull&service=registry"


def pull(image, error, code=""):
    rpc = f"rpc error: code = {code} desc = " if code else ""
    return f'{rpc}failed to pull and unpack image "{image}": {error}'


def name(image, error, code=""):
    return pull(image, f'failed to resolve reference "{image}": {error}', code)


def head(image, error, code="Unknown"):
    return name(image, f'failed to do request: Head "{url(image)}": {error}', code)


def _of_pull(image, error, cause, *says, code="Unknown"):
    return Report(image, pull(image, error, code), cause, says)


def _of_name(image, error, cause, *says, code=""):
    return Report(image, name(image, error, code), cause, says)


_MANIFEST, _BLOB = f"manifests/{DIGEST}", f"blobs/{DIGEST}"
_NODE_LOGIN = "credential provider"

REPORTS = {
    # Docker Hub
    "rate limit": _of_pull(
        HUB,
        f"{_OPEN}: unexpected status code {url(HUB, _MANIFEST)}: 429 Too Many Requests - Server message: "
        "toomanyrequests: The pull limit is reached. See: https://hub.example.com/limits",
        "rate-limit",
        "pull limit",
    ),
    "CDN resets": _of_pull(
        HUB,
        f'{_OLD_OPEN}: failed to do request: Get "https://cdn.example.net/blobs/5a/data?verify=1-a%3D": '
        "read tcp 10.0.0.5:40000->192.0.2.7:443: read: connection reset by peer",
        "connection-closed",
        "cdn.example.net",
    ),
    "CDN closes": _of_pull(
        HUB,
        f'{_OLD_OPEN}: failed to do request: Get "https://cdn.example.net/blobs/5a/data?verify=2": EOF',
        "connection-closed",
        "cdn.example.net",
    ),
    "Hub resets": Report(
        HUB,
        head(HUB, "read tcp 10.0.0.5:40000->192.0.2.7:443: read: connection reset by peer", ""),
        "connection-closed",
        ("registry-1.docker.io",),
    ),
    "cache sends 400": _of_pull(
        HUB,
        f"{_OPEN}: unexpected status code https://cache.example.com/v2/acme/api/{_BLOB}?ns=docker.io: "
        "400 Bad Request",
        "rejected",
        "cache.example.com",
        "400",
    ),
    "token host drops": _of_name(
        OWN,
        f'{_GUEST}: Get "{token_url("auth.example.net")}": dial tcp 192.0.2.7:443: i/o timeout',
        "unreachable",
        "connect to auth.example.net",
    ),
    "wrong Hub password": _of_name(HUB, f"{_MEMBER}: unexpected status: 401 Unauthorized", "login-rejected"),
    "Wasm artifact": _of_pull(
        HUB, f"{_OVERLAY}: mismatched image rootfs and manifest layers", "not-an-image", code=""
    ),
    "cached web page": _of_pull(
        HUB,
        f"{_OVERLAY}: unexpected media type text/html for {DIGEST}: not found",
        "web-page",
        code="NotFound",
    ),
    "web page for a name only": _of_pull(
        HUB,
        f"{_OPEN}: could not fetch content descriptor {DIGEST} (text/html) from remote: not found",
        "web-page",
        code="NotFound",
    ),
    "short response on containerd 1.6": _of_pull(
        HUB, "failed to read expected number of bytes: unexpected EOF", "truncated", code=""
    ),
    "layer of an unknown type": _of_pull(
        HUB,
        f"{_OVERLAY}: {_EXTRACT}: failed to get reader from content store: content digest {DIGEST}: "
        "not found",
        "unpack-failed",
        "content store",
        code="NotFound",
    ),
    "Windows layer": _of_pull(
        HUB,
        f"failed to extract layer (application/vnd.docker.image.rootfs.diff.tar.gzip {DIGEST}) to overlayfs "
        f'as "extract-42-AbCd {DIGEST}": link /snapshots/7/fs/Files/Program Files/a.dll '
        "/snapshots/7/fs/Files/Program Files (x86)/a.dll: no such file or directory",
        "unpack-failed",
        "no such file",
        code="",
    ),
    "bare cancellation": Report(HUB, "rpc error: code = Unknown desc = context canceled", "cancelled"),
    # ECR
    "ECR 401": _of_name(
        ECR, f"unexpected status from HEAD request to {url(ECR)}: 401 Unauthorized", "denied", _NODE_LOGIN
    ),
    "ECR 401 on 1.6": _of_name(
        ECR,
        f"pulling from host {host(ECR)} failed with status code [manifests 1.4]: 401 Unauthorized ",
        "denied",
        _NODE_LOGIN,
    ),
    "ECR without a login": _of_name(
        ECR,
        "pull access denied, repository does not exist or may require authorization: authorization failed: "
        "no basic auth credentials",
        "denied",
        _NODE_LOGIN,
    ),
    "ECR 405": _of_pull(
        ECR,
        f"{_OLD_OPEN}: unexpected status code {url(ECR, _MANIFEST)}: 405 Method Not Allowed - Server "
        "message: unsupported: Bad value at 'types': 'must match: [(\\w+|\\*)\\/[\\w]+, at most 255]'",
        "rejected",
        "405",
        "Bad value",
    ),
    "ECR not found": _of_name(
        f"{ECR[:-4]}@{DIGEST}", f"{ECR[:-4]}@{DIGEST}: not found", "not-found", code="NotFound"
    ),
    "public ECR 400": _of_name(
        ECR_PUBLIC,
        f"unexpected status from HEAD request to {url(ECR_PUBLIC)}: 400 Bad Request",
        "rejected",
        "public.ecr.aws",
    ),
    "public ECR 403": _of_name(
        ECR_PUBLIC, f"unexpected status from HEAD request to {url(ECR_PUBLIC)}: 403 Forbidden", "forbidden"
    ),
    # Google
    "cache sends too much": _of_pull(
        GCR,
        f'failed commit on ref "layer-{DIGEST}": "layer-{DIGEST}" failed size validation: 4096 != 3000: '
        "failed precondition",
        "corrupt",
        code="FailedPrecondition",
    ),
    "no route, unquoted": _of_name(
        GCR,
        f"failed to do request: Head {url(GCR)}: dial tcp 192.0.2.7:443: connect: no route to host",
        "unreachable",
        "gcr.io",
        code="Unknown",
    ),
    "connect times out": Report(
        GCR, head(GCR, "dial tcp 192.0.2.7:443: connect: connection timed out"), "unreachable"
    ),
    "GCR token 403": _of_name(
        GCR, f"{_GUEST}: {_GET} {token_url('gcr.io')}: 403 Forbidden", "forbidden", _NODE_LOGIN
    ),
    "bucket's CA": _of_pull(
        GCR,
        f'{_OLD_OPEN}: failed to do request: Get "https://bucket.example.net/images/{DIGEST}": x509: '
        "certificate signed by unknown authority",
        "unknown-ca",
        "bucket.example.net",
    ),
    "lost ingest": _of_pull(
        GCR,
        "failed reading status of resume write: stat /var/lib/containerd/ingest/5a/data: no such file or "
        "directory: not found",
        "store-error",
    ),
    # ACR
    "ACR guest": _of_name(
        ACR, f"{_GUEST}: {_GET} {token_url(host(ACR))}: 401 Unauthorized", "denied", _NODE_LOGIN
    ),
    "ACR with three logins": Report(
        ACR,
        "[{}, {}, {}]".format(
            name(ACR, f"{_MEMBER}: {_GET} {token_url(host(ACR))}: 401 Unauthorized"),
            pull(
                ACR,
                f"{_OPEN}: could not fetch content descriptor {DIGEST} "
                "(application/vnd.docker.image.rootfs.diff.tar.gzip) from remote: not found",
                "NotFound",
            ),
            name(ACR, f"{_GUEST}: {_GET} {token_url(host(ACR))}: 401 Unauthorized"),
        ),
        "blob-missing",
    ),
    # GHCR
    "lost manifest": _of_pull(
        GHCR,
        f"{_OPEN}: content at {url(GHCR, _MANIFEST)} not found: not found",
        "blob-missing",
        code="NotFound",
    ),
    "no network": _of_pull(
        GHCR,
        f'{_OLD_OPEN}: failed to do request: Get "{url(GHCR, _MANIFEST)}": dial tcp 192.0.2.7:443: connect: '
        "network is unreachable",
        "unreachable",
    ),
    "firewall closes": Report(GHCR, head(GHCR, "EOF"), "connection-closed", ("firewall",)),
    "firewall drops": Report(
        GHCR, head(GHCR, "dial tcp 192.0.2.7:443: i/o timeout", "DeadlineExceeded"), "unreachable"
    ),
    "GHCR token 403": _of_name(GHCR, f"{_MEMBER}: {_GET} {token_url('ghcr.io')}: 403 Forbidden", "forbidden"),
    "other platform": _of_pull(
        GHCR, "no match for platform in manifest: not found", "platform", code="NotFound"
    ),
    "lchown": _of_pull(
        GHCR,
        f"{_EXTRACT}: mount callback failed on {_MOUNT}: lchown {_MOUNT}/etc: operation not "
        "supported: unknown",
        "unpack-failed",
        "operation not supported",
    ),
    # Quay
    "Quay 502": _of_pull(
        QUAY, f"{_OLD_OPEN}: unexpected status code {url(QUAY, _MANIFEST)}: 502 Bad Gateway", "server-error"
    ),
    "Quay 502 for the name": _of_name(
        QUAY, "unexpected status code [manifests 1.4]: 502 Bad Gateway", "server-error", code="Unknown"
    ),
    # Others
    "token 401 without a phrase": _of_name(OWN, f"{_GUEST}: {_GET} {token_url(host(OWN))}: 401 ", "denied"),
    "cancelled download": _of_pull(
        OWN,
        f'{_OPEN}: failed to do request: Get "{url(OWN, _BLOB)}": context canceled',
        "cancelled",
        code="Canceled",
    ),
    "lost snapshot": _of_pull(
        OWN,
        f'{_OVERLAY}: failed to prepare extraction snapshot "extract-42-AbCd {DIGEST}": failed to stat '
        "parent: stat /var/lib/containerd/snapshots/7/fs: no such file or directory",
        "unpack-failed",
        "failed to stat parent",
    ),
    "body ends early": _of_name(OWN, "unexpected EOF", "connection-closed", code="Unknown"),
}

PROXY_ERRORS = (
    "proxyconnect tcp: tls: first record does not look like a TLS handshake",
    "proxyconnect tcp: x509: certificate signed by unknown authority",
    "proxyconnect tcp: dial tcp 192.0.2.7:3128: connect: connection refused",
    "socks connect tcp 192.0.2.7:1080->registry.example.com:443: unknown error connection refused",
    "Proxy Authentication Required",
    "authenticationrequired",
    "Connection timed out",
    "unknown status code",
)
"""What containerd 1.6 and 2.4 report after a request's URL. The last four are responses to `CONNECT`."""

_RESET = "read unix @->/run/containerd/containerd.sock: read: connection reset by peer"

SOCKET_ERRORS = (
    f"rpc error: code = Unavailable desc = error reading from server: {_RESET}",
    "rpc error: code = Unavailable desc = write unix @->/run/containerd/containerd.sock: write: broken pipe",
    'rpc error: code = Unavailable desc = connection error: desc = "transport: dial unix /c.sock"',
    "rpc error: code = Unavailable desc = transport is closing",
    "rpc error: code = Unavailable desc = keepalive ping failed to receive ACK within timeout",
    "rpc error: code = Internal desc = server closed the stream without sending trailers",
    "rpc error: code = Unimplemented desc = unknown service runtime.v1.ImageService",
    _RESET,
    "unexpected EOF",
)
"""What the kubelet's gRPC client reports."""

INVALID_IMAGES = (
    pull(OWN, f'wrong diff id calculated on extraction "{DIGEST}"'),
    pull(OWN, f'wrong diff id "{DIGEST}" calculated on extraction "{DIGEST}", desc "{DIGEST}"'),
    pull(OWN, "number of layers and diffIDs don't match: 2 != 1"),
    pull(OWN, "unmarshal image config: invalid character '<' looking for beginning of value"),
    f'failed to update image store "{DIGEST}": get image info from containerd: get image diffIDs: json: '
    "cannot unmarshal string into Go struct field ImageConfig.config.Cmd of type []string",
)
"""What containerd 1.6 and 2.4 report for an image whose blobs all match their digests."""
