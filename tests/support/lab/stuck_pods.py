"""Ordinary reasons for which a pod does not get its image, and what `why` must say about each.

`tests/kube/test_why.py` causes them on a real cluster, and `tests/unit/plugin` replays its recording.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class StuckPod:
    cause: str
    """The code that `why` must give, or "" if the pod does not wait for an image."""

    says: tuple[str, ...]
    """Words that the answer must have, such as those of a remedy that works."""

    image: str = "{registry}/team/api:v2"
    held: str = ""
    """The tag of `team/api` that another node has pulled before the fault."""

    fault: str = ""
    """A fault of `BrokenRegistry`, or "refused" or "dropped"."""

    access: str = "open"

    trust: str = "public"
    """The CA is "public", only in the "node's store", named by "ca" in hosts.toml, or "unknown".

    With "lost ca", hosts.toml names a file that does not exist. With "none", the registry speaks plain HTTP.
    """

    certificate: str = "valid"
    """"valid", "expired", for "another name", or one that "needs a client's"."""

    content: str = "image"
    """"image", "arm64" (an index), "only arm64" (a manifest), "chart", "large", "bad tar" or "crashing"."""

    login: str = ""
    """The pull secrets, joined by "+". Each is "right", "wrong", "stranger", "other host", "opaque",
    "not base64" or "absent".
    """

    pod: str = ""
    """What is unusual about the pod itself."""

    node: str = ""
    """A fault of the node or its mirror, or a sequence of events. These cases cannot run side by side."""

    has_policy: bool = False
    """Whether the node's containerd has a destination policy. That hides most of the registry's errors,
    because the lab's registry has a private address.
    """

    may_read_secrets: bool = True
    never_says: tuple[str, ...] = ("did you mean", "outage start")

    def mistakes_in(self, answer):
        """Return the words that the printed answer lacks, and those that it must not have."""
        lacking = [f"lacks {words!r}" for words in self.says if words not in answer]
        return lacking + [f"says {words!r}" for words in self.never_says if words in answer]


_NO_NAME = ("did you mean",)
_NO_OUTAGE = ("outage start",)
_ADD_SECRET = ("has no pull secret", "imagePullSecrets")

STUCK_PODS = {
    # The name and the image
    "wrong-tag": StuckPod(
        "not-found", ("team/api:v1",), image="{registry}/team/api:v3", held="v1", never_says=_NO_OUTAGE
    ),
    "wrong-repository": StuckPod("not-found", ("image name",), image="{registry}/team/apj:v2"),
    "wrong-digest": StuckPod("not-found", ("image name",), image="{registry}/team/api@sha256:" + "0" * 64),
    "no-tag": StuckPod("not-found", ("latest",), image="{registry}/team/untagged"),
    "no-registry": StuckPod("not-found", ("docker.io",), image="team/forgotten:v2"),
    "wrong-private-tag": StuckPod(
        "not-found", ("image name",), image="{registry}/team/other:v3", access="token", login="right"
    ),
    "wrong-tag-with-two-logins": StuckPod(
        "not-found",
        ("1 other login",),
        image="{registry}/team/other:v3",
        access="token",
        login="wrong+right",
    ),
    "name-like-an-error": StuckPod("not-found", ("image name",), image="{registry}/text/html/db-schema1:v1"),
    "wrong-host": StuckPod("dns", ("registyr.lab", "DNS"), image="registyr.lab/team/api:v2"),
    "capital-letters": StuckPod("invalid-name", ("lower case",), image="{registry}/Team/Api:v2"),
    "name-with-scheme": StuckPod("invalid-name", ("https://",), image="https://{registry}/team/api:v2"),
    "never-pull": StuckPod("never-pull", ("IfNotPresent",), pod="never"),
    "other-platform": StuckPod("platform", ("kubernetes.io/arch",), content="arm64"),
    "helm-chart": StuckPod("not-an-image", ("cncf.helm", "the tag"), content="chart"),
    "only-for-arm64": StuckPod("platform", ("linux/arm64", "kubernetes.io/arch"), content="only arm64"),
    "bad-tar": StuckPod("unpack-failed", ("invalid tar header",), content="bad tar"),
    "schema-1": StuckPod("old-format", ("push",), fault="schema 1"),
    "deleted-image": StuckPod(
        "not-served", ("push the image again",), held="v2", fault="deleted", never_says=_NO_NAME
    ),
    "pushed-later": StuckPod(
        "not-found",
        ("next attempt",),
        fault="deleted",
        node="late push",
        never_says=("has lost the image", "did you mean"),
    ),
    # The login
    "invalid-secret": StuckPod(
        "invalid-secret", ("secret invalid-secret has an invalid",), login="not base64"
    ),
    "invalid-secret-beside-a-right-one": StuckPod(
        "invalid-secret", ("right-one-2 has an invalid",), access="token", login="right+not base64"
    ),
    "rate-limit-with-two-logins": StuckPod(
        "rate-limit", ("429",), fault="429 for blobs", access="token", login="right+wrong"
    ),
    "no-secret": StuckPod("denied", _ADD_SECRET, access="token", held="v1"),
    "no-secret-for-basic": StuckPod("denied", _ADD_SECRET, access="Basic"),
    "wrong-password": StuckPod("login-rejected", ("password",), access="token", login="wrong", held="v1"),
    "wrong-basic-password": StuckPod("denied", ("password",), access="Basic", login="wrong"),
    "absent-secret": StuckPod("denied", ("did not find the pull secret",), access="token", login="absent"),
    "secret-for-another-host": StuckPod(
        "denied", ("only for elsewhere.lab",), access="token", login="other host"
    ),
    "unreadable-secret": StuckPod(
        "denied", ("an entry for registry.lab",), access="token", login="other host", may_read_secrets=False
    ),
    "opaque-secret": StuckPod("denied", ("type Opaque",), access="token", login="opaque"),
    "login-without-access": StuckPod("forbidden", ("may read",), access="token", login="stranger"),
    "hidden-from-guests": StuckPod("not-served", _ADD_SECRET, access="hidden", held="v2"),
    "hidden-new-image": StuckPod("not-found", _ADD_SECRET, image="{registry}/team/new:v2", access="hidden"),
    # The registry
    "registry-stopped": StuckPod("unreachable", ("is running",), fault="refused", held="v1"),
    "firewall": StuckPod("unreachable", ("i/o timeout", "is running"), fault="dropped"),
    "no-backend": StuckPod("connection-closed", ("load balancer",), fault="no backend"),
    "registry-503": StuckPod("server-error", ("503",), fault="503", held="v1"),
    "token-service-down": StuckPod("token-service", ("500",), fault="token 500", access="token"),
    "token-host-unreachable": StuckPod(
        "unreachable", ("connect to cdn.lab:1", "tokens"), fault="token host", access="token"
    ),
    "bad-request": StuckPod("rejected", ("400", "registry.lab"), fault="400"),
    "registry-retired": StuckPod(
        "rejected", ("412", "shut down", "one possibility"), fault="retired", never_says=("registry blocks",)
    ),
    "error-behind-login": StuckPod(
        "server-error", ("500",), fault="500 behind the login", access="token", login="right"
    ),
    "no-database": StuckPod("backend", ("database",), fault="no database"),
    "rate-limit": StuckPod("rate-limit", ("login",), fault="429"),
    "policy": StuckPod("policy", ("vulnerab",), fault="policy"),
    "banned-address": StuckPod("node-blocked", ("unblock",), fault="ban"),
    "captive-portal": StuckPod("web-page", ("proxy",), fault="web page"),
    "no-route": StuckPod("no-route", ("ingress",), fault="no route", held="v1"),
    "bucket-403": StuckPod("download-refused", ("storage",), fault="bucket 403"),
    "bucket-unreachable": StuckPod("unreachable", ("cdn.lab:1", "firewall"), fault="bucket unreachable"),
    "lost-layer": StuckPod("blob-missing", ("push",), fault="lost layer"),
    "corrupt-layer": StuckPod("corrupt", ("push",), fault="corrupt layer"),
    # TLS and hosts.toml
    "unknown-ca": StuckPod("unknown-ca", ("add the CA",), trust="unknown"),
    "expired-certificate": StuckPod("certificate-expired", ("clock",), certificate="expired"),
    "expired-with-private-ca": StuckPod(
        "certificate-expired", ("clock",), certificate="expired", trust="node's store"
    ),
    "rate-limit-with-private-ca": StuckPod("rate-limit", ("login",), fault="429", trust="node's store"),
    "certificate-for-another-name": StuckPod("certificate-name", ("name",), certificate="another name"),
    "client-certificate": StuckPod("client-certificate", ("`client`",), certificate="needs a client's"),
    "plain-http": StuckPod("plain-http", ("http://",), trust="none"),
    "lost-ca-file": StuckPod("hosts-file", ("hosts.toml",), trust="lost ca"),
    "stopped-behind-ca": StuckPod("unreachable", ("is running",), fault="refused", trust="ca"),
    "rate-limit-behind-ca": StuckPod("rate-limit", ("login",), fault="429 for blobs", trust="ca"),
    "503-behind-ca": StuckPod("server-error", ("503", "status page"), fault="503 for blobs", trust="ca"),
    "no-secret-behind-ca": StuckPod("denied", _ADD_SECRET, access="token", trust="ca"),
    # The pod
    "volume-image": StuckPod(
        "not-found",
        ("data:v1 (a volume)",),
        pod="image volume",
        never_says=("(app)\n      waited: the pull",),
    ),
    "init-image": StuckPod("not-found", ("setup:v1 (setup)",), pod="init image"),
    "missing-config-map": StuckPod("", ("FailedMount", "not found"), pod="config map"),
    "endless-init": StuckPod("", ("init container setup",), pod="endless init"),
    "missing-variable": StuckPod("", ("CreateContainerConfigError",), pod="variable"),
    "crashing": StuckPod("", ("container app exited with",), content="crashing"),
    # It runs alone, so that the question comes right after the first failure.
    "changed-to-wrong-tag": StuckPod(
        "not-found",
        ("team/api:v3",),
        image="{registry}/team/api:v3",
        pod="changed",
        node="change",
        never_says=_NO_OUTAGE,
    ),
    # The node and its mirror
    "filtered-in-outage": StuckPod(
        "unreachable", ("--registry-filter",), image="{registry}/team/filtered:v2", fault="refused"
    ),
    "full-disk": StuckPod("disk-full", ("free",), content="large", node="full disk"),
    "paused-in-outage": StuckPod(
        "unreachable", ("paused", "resume"), held="v2", fault="refused", node="paused"
    ),
    "queued": StuckPod("", ("queue", "team/new:v2"), fault="endless layer", node="queue"),
    "no-mirror-in-outage": StuckPod(
        "unreachable", ("mirror is not running",), held="v2", fault="refused", node="no mirror"
    ),
    "no-pause-image": StuckPod("denied", ("mirrored-pause", "sandbox"), node="no pause"),
    "node-down": StuckPod("", ("is not ready", "Kubelet stopped posting"), node="down"),
}

_MAY_BE_HIDDEN = (
    *("wrong-private-tag", "wrong-host", "rate-limit-with-two-logins"),
    *("no-secret", "no-secret-for-basic", "wrong-password", "wrong-basic-password", "absent-secret"),
    *("secret-for-another-host", "unreadable-secret", "login-without-access"),
    *("registry-stopped", "firewall", "no-backend", "registry-503", "rate-limit"),
    *("token-service-down", "token-host-unreachable", "bucket-403"),
    *("unknown-ca", "expired-with-private-ca", "certificate-for-another-name", "client-certificate"),
    "plain-http",
)
"""These cases must get the same answer on a node with a destination policy."""

STUCK_PODS |= {
    **{f"{name}-policy": replace(STUCK_PODS[name], held="", has_policy=True) for name in _MAY_BE_HIDDEN},
    # containerd does not say why a login or a download has failed, if another request got a response.
    "wrong-tag-with-two-logins-policy": replace(
        STUCK_PODS["wrong-tag-with-two-logins"], says=("image name",), has_policy=True
    ),
    "bucket-unreachable-policy": StuckPod(
        "registry-fails", ("cdn.lab:1", "inference"), fault="bucket unreachable", has_policy=True
    ),
    "lost-layer-policy": StuckPod(
        "hidden-download", ("has lost the layer", "push"), fault="lost layer", has_policy=True
    ),
    # The mirror's probe cannot show these, because it has neither the node's CA nor the pod's login.
    "private-bucket-403": StuckPod(
        "download-refused", ("storage",), fault="bucket 403", access="token", login="right", has_policy=True
    ),
    "private-bucket-unreachable": StuckPod(
        "hidden-download",
        ("cannot connect to the storage", "firewall"),
        fault="bucket unreachable",
        access="token",
        login="right",
        has_policy=True,
    ),
    "no-secret-with-private-ca": StuckPod(
        "denied",
        (*_ADD_SECRET, "asked the registry again with no pull secret", "pull access denied"),
        access="token",
        trust="node's store",
        has_policy=True,
        never_says=("unknown", "inference"),
    ),
    "token-service-fails-logins": StuckPod(
        "token-service",
        ("asked the registry again with the pull secret", "503 Service Unavailable"),
        fault="503 for logins",
        access="token",
        login="right",
        has_policy=True,
        never_says=("password", "inference"),
    ),
}
