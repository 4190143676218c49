"""Which logins `why` sends for a hidden error. tests/e2e/doctor has the replies of a real containerd."""

import base64
import json

import pytest

from fakes.kube_objects import mirror_pod, workload
from kubectl_spegel_gossip import session
from kubectl_spegel_gossip.asking import Asking
from kubectl_spegel_gossip.mirror_account import Question
from kubectl_spegel_gossip.pull_secrets import logins_for

WHY = ("why", "api", "-n", "shop")
URL = "https://r.io/v2/app/manifests/v1"
CACHE = "https://cache.example/v2"
HIDDEN = 'failed to do request: failed to parse Location header "registry-error%# see the log"'
ENTRY_CERTIFICATE = f'failed to do request: Head "{URL}": remote error: tls: unknown certificate authority'
NEEDS_CERTIFICATE = f'failed to do request: Head "{URL}": remote error: tls: certificate required'
REFUSED = f'failed to do request: Head "{URL}": dial tcp 192.0.2.1:443: connect: connection refused'
NOT_FOUND = "r.io/app:v1: not found"
DENIED = "pull access denied, repository does not exist or may require authorization: authorization failed"
NO_SCOPE = DENIED.replace("authorization failed", "server message: insufficient_scope: authorization failed")
UNKNOWN_CA = f'failed to do request: Head "{URL}": x509: certificate signed by unknown authority'
REJECTED = (
    "failed to authorize: failed to fetch oauth token: unexpected status from GET request to "
    "https://r.io/token: 401 Unauthorized"
)

MIRROR = """
import json, sys
if "--ask-registry" not in sys.argv:
    sys.exit(print('{{"findings": []}}'))
with open({log!r}, "a") as log:
    print(*(login["username"] for login in json.load(sys.stdin)), file=log)
if {errors!r} is None:
    sys.exit(2)
hosts = [one if isinstance(one, tuple) else ("https://r.io/v2", one) for one in {errors!r} or []]
failures = [{{"url": url, "error": one, "has_timed_out": not one}} for url, one in hosts]
print(json.dumps({{"obstacle": "", "failures": failures}}))
"""


def secret(user):
    config = json.dumps({"auths": {"r.io": {"username": user, "password": "hunter2"}}})
    data = {".dockerconfigjson": base64.b64encode(config.encode()).decode()}
    metadata = {"name": user, "namespace": "shop"}
    return {"metadata": metadata, "type": "kubernetes.io/dockerconfigjson", "data": data}


@pytest.fixture
def stuck(cluster, tmp_path):
    """Give a pod its error, and the mirror its hosts' errors. The result lists the logins that were sent."""
    (log := tmp_path / "logins").touch()

    def arrange(error, errors, *, users=("ada", "bob"), repositories=("app",)):
        state = {"waiting": {"reason": "ErrImagePull", "message": error}}
        pod = workload("")
        pod["spec"]["imagePullSecrets"] = [{"name": user} for user in users]
        pod["spec"]["containers"] = [{"name": one, "image": f"r.io/{one}:v1"} for one in repositories]
        pod["status"]["containerStatuses"] = [
            {"name": one, "state": state, "restartCount": 0} for one in repositories
        ]
        cluster.set(pods=[mirror_pod("n1"), pod], secrets=list(map(secret, users)))
        cluster.replace_command(MIRROR.format(log=str(log), errors=errors))
        return lambda: log.read_text().splitlines()

    return arrange


def causes(plugin):
    return [image["cause"] for image in json.loads(plugin.run(*WHY, "--json").stdout)["images"]]


def test_a_rejected_login_is_sent_once_for_all_images(stuck, plugin):
    sent = stuck(HIDDEN, [REJECTED], repositories=["app", "proxy"])

    assert (causes(plugin), sent()) == (["login-rejected"] * 2, ["ada", "bob"])


@pytest.mark.parametrize(
    ("error", "errors", "cause", "logins"),
    [
        pytest.param(REJECTED, [DENIED], "login-rejected", [], id="a visible error"),
        pytest.param(HIDDEN, [], "hidden", ["ada"], id="the first login works now"),
        pytest.param(HIDDEN, [""], "timeout", ["ada"], id="no response"),
        pytest.param(HIDDEN, [(CACHE, NOT_FOUND), REFUSED], "unreachable", ["ada"], id="a cache's miss"),
        pytest.param(
            HIDDEN, [(CACHE, DENIED), REFUSED], "denied", ["ada", "bob"], id="only the cache is reachable"
        ),
        pytest.param(ENTRY_CERTIFICATE, [DENIED], "denied", ["ada", "bob"], id="the entry's certificate"),
        pytest.param(ENTRY_CERTIFICATE, [NEEDS_CERTIFICATE], "client-certificate", ["ada"], id="mutual TLS"),
    ],
)
def test_the_reply_decides_the_cause(stuck, plugin, error, errors, cause, logins):
    sent = stuck(error, errors)

    assert (causes(plugin), sent()) == ([cause], logins)


def test_the_answer_quotes_the_registry_and_says_what_the_request_may_cost(stuck, plugin):
    stuck(HIDDEN, [REJECTED], users=["ada"])

    output = " ".join(plugin.run(*WHY).stdout.split())

    assert "with the pull secret ada (that can count as a failed login, and --no-ask leaves it out)" in output
    assert REJECTED in output


def test_an_older_mirror_leaves_an_inference(stuck, plugin):
    stuck(ENTRY_CERTIFICATE, None, users=[])

    (image,) = json.loads(plugin.run(*WHY, "--json").stdout)["images"]

    assert (image["is_inferred"], image["asked_with"]) == (True, "")
    assert "runs an older release" in image["reason"]
    assert image["remedy"].index("imagePullSecrets") < image["remedy"].index("`client`")


@pytest.mark.parametrize("response", [NOT_FOUND, REJECTED.replace("401 Unauthorized", "503 Unavailable")])
def test_a_second_endpoint_without_the_ca_does_not_hide_the_response(stuck, plugin, response):
    stuck(HIDDEN, [response])
    alone = causes(plugin)
    stuck(HIDDEN, [response, UNKNOWN_CA])

    assert causes(plugin) == alone


@pytest.mark.parametrize(("error", "requests"), [("", 1), (DENIED, 1), (NO_SCOPE, 2)])
def test_another_image_is_asked_about_only_if_the_login_has_not_failed(stuck, plugin, error, requests):
    sent = stuck(HIDDEN, [error], users=["ada"], repositories=["typo", "good"])

    images = json.loads(plugin.run(*WHY, "--json").stdout)["images"]

    assert len(sent()) == sum(bool(image["asked_with"]) for image in images) == requests


def test_a_rejected_login_is_not_sent_again_for_a_download(monkeypatch):
    sent, failure = [], {"url": URL, "error": REJECTED, "has_timed_out": False}
    report = {"obstacle": "", "failures": [failure]}
    monkeypatch.setattr(session, "query", lambda *_, stdin, **__: (report, sent.append(stdin)))
    asking, logins = Asking(None), logins_for(secret("ada"), "r.io/app:v1")

    for image, is_download in ("r.io/app:v1", False), (f"r.io/app@sha256:{'0' * 64}", True):
        assert asking.ask(None, Question(image=image, logins=logins, is_download=is_download)).errors

    assert len(sent) == 1
