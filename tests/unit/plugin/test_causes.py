"""From the kubelet's error alone to the cause that `why` names."""

import pytest

from fakes.kube_objects import workload
from kubectl_spegel_gossip.diagnosis import diagnose
from kubectl_spegel_gossip.kubelet import pulls_of
from kubectl_spegel_gossip.mirror_account import MirrorAccount
from kubectl_spegel_gossip.pod_login import login_for
from unit.plugin.reported_errors import (
    DIGEST,
    INVALID_IMAGES,
    OWN,
    PROXY_ERRORS,
    REPORTS,
    SOCKET_ERRORS,
    head,
    name,
    pull,
    token_url,
    url,
)

NOT_FOUND = name(OWN, f"{OWN}: not found", "NotFound")
REFUSAL = "failed to authorize: failed to fetch {} token: unexpected status from GET request to {}: {}"
GUEST_401 = name(OWN, REFUSAL.format("anonymous", token_url("auth.example.com"), "401 Unauthorized"))
LOGIN_401 = name(OWN, REFUSAL.format("oauth", token_url("auth.example.com"), "401 Unauthorized"))
LOGIN_403 = name(OWN, REFUSAL.format("oauth", token_url("auth.example.com"), "403 Forbidden"))
EXTRACT = f"failed to extract layer {DIGEST}"
FULL_DISK = "write /var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db: no space left on device"


def why(error, image=OWN):
    message = f'Back-off pulling image "{image}": ErrImagePull: {error}'
    (found,) = pulls_of(
        workload(image, state={"waiting": {"reason": "ImagePullBackOff", "message": message}}), []
    )
    return diagnose(found, MirrorAccount(now=0), node="n1", read_login=lambda: login_for(image, {}))


def status(text):
    return name(OWN, f"unexpected status from HEAD request to {url(OWN)}: {text}")


@pytest.mark.parametrize("report", REPORTS.values(), ids=REPORTS)
def test_a_reported_error_gets_its_cause(report):
    found = why(report.error, report.image)

    assert found.cause == report.cause
    assert [words for words in report.says if words not in f"{found.reason} {found.remedy}"] == []


@pytest.mark.parametrize("report", REPORTS.values(), ids=REPORTS)
@pytest.mark.parametrize("repository", ["db-schema1", "text/html", "prettyjws/proxyconnect", "i/o", "EOF"])
def test_the_images_name_never_changes_the_cause(report, repository):
    error, image = (text.replace("acme/api", repository) for text in (report.error, report.image))

    assert why(error, image).cause == report.cause


@pytest.mark.parametrize(
    ("furthest", "other"),
    [
        (NOT_FOUND, GUEST_401),
        (NOT_FOUND, status("403 Forbidden")),
        (NOT_FOUND, head(OWN, "net/http: TLS handshake timeout")),
        (LOGIN_401, GUEST_401),
        (LOGIN_403, GUEST_401),
        (status("403 Forbidden"), LOGIN_401),
        (status("429 Too Many Requests\ntoomanyrequests: wait, then retry [later]"), LOGIN_401),
        (head(OWN, "dial tcp 192.0.2.7:443: i/o timeout"), GUEST_401),
        (pull(OWN, "no match for platform in manifest: not found", "NotFound"), GUEST_401),
        (pull(OWN, "failed to copy: write /data: no space left on device"), NOT_FOUND),
        (pull(OWN, f"{EXTRACT}: archive/tar: invalid tar header: unknown"), pull(OWN, "failed to copy: EOF")),
        (f'failed to create image reference "{OWN}": {FULL_DISK}', LOGIN_401),
        (f'failed to update image store "{DIGEST}": {FULL_DISK}', status("403 Forbidden")),
    ],
)
def test_the_attempt_that_got_furthest_explains_the_pull_in_either_order(furthest, other):
    alone = why(furthest)

    for found in (why(f"[{furthest}, {other}]"), why(f"[{other}, {furthest}]")):
        assert (found.cause, found.remedy) == (alone.cause, alone.remedy)
        assert found.reason.removeprefix(alone.reason) in {
            "",
            "; the kubelet also tried 1 other login, which the registry did not accept",
        }


@pytest.mark.parametrize(
    "outer", ["failed to authorize", f'failed to do request: Head "{url(OWN)}": failed to authorize redirect']
)
def test_the_host_of_the_innermost_request_is_the_one_that_failed(outer):
    request = f'Post "{token_url("auth.example.com")}": dial tcp 192.0.2.7:443: connect: connection refused'

    found = why(name(OWN, f"{outer}: failed to fetch oauth token: {request}"))

    assert found.reason.startswith("n1 cannot connect to auth.example.com ")


@pytest.mark.parametrize(
    ("error", "server"),
    [
        (
            name(OWN, "failed to authorize: failed to fetch oauth token: unexpected status: 400"),
            "the token service",
        ),
        (pull(OWN, "failed to copy: unexpected EOF"), "registry.example.com or its storage"),
        (
            pull(OWN, "failed to copy: read tcp 10.0.0.5:4->192.0.2.7:443: read: broken pipe"),
            "to 192.0.2.7:443",
        ),
    ],
)
def test_the_registry_is_not_blamed_for_a_request_whose_host_is_unknown(error, server):
    assert server in why(error).reason


@pytest.mark.parametrize(
    "innermost",
    [
        "archive/tar: invalid tar header",
        "lchown /mnt/etc: operation not permitted",
        "context deadline exceeded",
        "unexpected EOF",
        "dial unix /run/snapshotter.sock: connect: connection refused",
        f'failed to do request: Get "{url(OWN)}": net/http: TLS handshake timeout',
        f"unexpected status code {url(OWN)}: 401 Unauthorized",
    ],
)
def test_any_error_in_unpacking_is_quoted_as_the_nodes(innermost):
    found = why(pull(OWN, f"{EXTRACT}: {innermost}: unknown"))

    assert (found.cause, found.reason) == ("unpack-failed", f"unpacking the image failed on n1 ({innermost})")


def test_a_full_disk_is_named_in_any_phase():
    assert why(pull(OWN, f"{EXTRACT}: write /mnt/a: no space left on device: unknown")).cause == "disk-full"


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ("412 Precondition Failed", "rejected"),
        ("412 Precondition Failed\nunknown: this registry has shut down", "rejected"),
        ("412 Precondition Failed\nunknown: the image is not signed", "policy"),
        ("451 Unavailable For Legal Reasons", "rejected"),
        ("302 Found", "rejected"),
    ],
)
def test_a_block_is_claimed_only_if_the_message_shows_one(response, cause):
    found = why(status(response))

    assert found.cause == cause
    assert f"(HTTP {response[:3]} " in found.reason


def test_a_verifiers_reason_may_quote_any_error():
    verdict = f"image verifier bindir blocked pull of {OWN} with digest {DIGEST} for reason: {LOGIN_401}"

    assert why(pull(OWN, verdict)).cause == "verifier"


def test_a_request_that_fails_in_a_new_way_is_quoted_with_its_host():
    assert why(head(OWN, "remote error: tls: internal error")).reason == (
        "the request for the image's name failed at registry.example.com (remote error: tls: internal error)"
    )


@pytest.mark.parametrize("error", ["[", "[]", '"', ": : ", "{image}", "a/" * 5000, '"a": ' * 2000])
def test_text_that_is_no_error_has_no_cause(error):
    assert why(error).cause == "unknown"


def test_an_error_about_json_is_the_secrets_only_outside_a_pull():
    error = "json: cannot unmarshal number into Go struct field"

    assert (why(error).cause, why(pull(OWN, error)).cause) == ("invalid-secret", "unknown")


@pytest.mark.parametrize("error", PROXY_ERRORS)
@pytest.mark.parametrize(
    "step",
    [
        f'failed to resolve image: failed to do request: Head "{url(OWN)}"',
        'failed to resolve image: failed to authorize: failed to fetch oauth token: Post "https://a.test/"',
        'failed to copy: httpReadSeeker: failed open: failed to do request: Get "https://cdn.test/data"',
    ],
    ids=["name", "token", "download"],
)
def test_any_error_of_the_proxy_is_quoted_as_the_proxys(step, error):
    found = why(pull(OWN, f"{step}: {error}"))

    assert (found.cause, f"({error})" in found.reason) == ("proxy", True)
    assert "HTTPS_PROXY" in found.remedy
    assert "hosts.toml" not in found.remedy


@pytest.mark.parametrize(("port", "is_named"), [(3128, True), (443, False), (80, False)])
def test_a_reset_from_another_port_than_the_servers_points_to_a_proxy(port, is_named):
    found = why(head(OWN, f"read tcp 10.0.0.5:4->192.0.2.7:{port}: read: connection reset by peer"))

    assert (found.cause, "probably a proxy" in found.reason) == ("connection-closed", is_named)


@pytest.mark.parametrize(
    ("error", "is_mentioned"),
    [
        ("dial tcp 192.0.2.7:443: i/o timeout", True),
        ("dial tcp 192.0.2.7:443: connect: network is unreachable", True),
        ("net/http: TLS handshake timeout", True),
        ("dial tcp 192.0.2.7:443: connect: connection refused", False),
    ],
)
def test_a_connection_without_a_response_may_need_a_proxy(error, is_mentioned):
    assert ("if n1 needs a proxy" in why(head(OWN, error)).remedy) == is_mentioned


@pytest.mark.parametrize("step", ["failed to authorize: failed to fetch oauth token", "failed to copy"])
def test_the_registrys_own_scheme_is_no_remedy_for_another_server_without_tls(step):
    found = why(
        pull(OWN, f'{step}: Get "https://other.test/": http: server gave HTTP response to HTTPS client')
    )

    assert (found.cause, "server =" in found.remedy) == ("plain-http", False)


@pytest.mark.parametrize("error", SOCKET_ERRORS)
def test_any_error_of_containerds_socket_is_the_runtimes_even_beside_a_refused_login(error):
    assert {why(error).cause, why(f"[{LOGIN_401}, {error}]").cause} == {"runtime-down"}


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (
            pull(OWN, 'connection error: desc = "transport: dial unix /run/plugin.sock"', "Unavailable"),
            "node-error",
        ),
        (pull(OWN, "failed to copy: write unix @->/run/plugin.sock: write: broken pipe"), "node-error"),
        (pull(OWN, "failed to copy: failed to send write: EOF"), "node-error"),
        (head(OWN, "dial tcp 192.0.2.7:443: socket: too many open files"), "node-error"),
        (f'failed to update image store "{OWN}": unexpected EOF', "node-error"),
        (pull(OWN, "failed to copy: truncate /mnt/my disk/data: connection timed out"), "store-error"),
    ],
)
def test_an_error_inside_the_node_is_not_blamed_on_a_server(error, cause):
    assert why(error).cause == cause


@pytest.mark.parametrize("error", INVALID_IMAGES)
def test_an_invalid_image_is_not_blamed_on_its_download(error):
    found = why(error)

    assert found.cause == "invalid-image"
    assert "peer" not in found.remedy


@pytest.mark.parametrize("refusals", [f"{GUEST_401}, {LOGIN_403}", status("401 Unauthorized\ndenied: no")])
def test_a_refused_login_does_not_swallow_an_error_that_begins_in_a_new_way(refusals):
    assert why(f"[{refusals}, a step of a later containerd: {FULL_DISK}]").cause == "disk-full"


def test_a_mistyped_tag_gets_a_short_answer_that_begins_with_the_name():
    remedy = why(NOT_FOUND).remedy

    assert remedy.startswith("check the image name")
    assert len(remedy.split()) <= 35


def test_a_name_with_an_invisible_character_is_invalid():
    message = 'Failed to apply default image tag "app\\u200b": invalid reference format'
    pod = workload("app\u200b", state={"waiting": {"reason": "InvalidImageName", "message": message}})

    assert [one.state for one in pulls_of(pod, [])] == ["failed"]


REGISTRY = OWN.partition("/")[0]
BLOCKED = "dial tcp 10.0.0.1:443: callscreen: blocked 10.0.0.1 port 443 (private): class not permitted"
DOWNGRADE = "callscreen: blocked http://cdn.example.com/a?b=%5BREDACTED%5D: scheme not permitted"
REQUEST = 'failed to do request: destination policy: Head "{}": {}'
FOR_GUEST = 'failed to authorize: failed to fetch anonymous token: destination policy: Get "{}": {}'


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (FOR_GUEST.format(token_url("auth.example.com"), BLOCKED), "destination-policy"),
        (FOR_GUEST.format(token_url(REGISTRY), BLOCKED), "destination-policy"),
        (REQUEST.format("https://cdn.example.com/a", BLOCKED), "destination-policy"),
        (REQUEST.format("http://cdn.example.com/a?b=%5BREDACTED%5D", DOWNGRADE), "destination-policy"),
        (REQUEST.format(url(OWN), BLOCKED), "hidden"),
        (REQUEST.format("https://cache.example.com/v2/a?ns=%5BREDACTED%5D", BLOCKED), "hidden"),
        (
            'failed to do request: Head "https://127.0.0.1:21500/v2/a": '
            'failed to parse Location header "registry-error%# advice": parse "registry-error%": invalid',
            "hidden",
        ),
    ],
)
def test_the_destination_policy_is_the_cause_unless_it_has_blocked_the_mirrors_redirect(error, cause):
    assert why(name(OWN, error)).cause == cause
