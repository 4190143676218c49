"""The challenge and the token by which the mirror learns a pull's login."""

from urllib.parse import urlencode

import pytest

from lab.images import MANIFEST
from spegel_gossip.endpoint.logins import MAX_SEALED_BYTES, Logins
from spegel_gossip.interfaces.pulling import PullLogin
from spegel_gossip.net.http.head import Request
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest
from spegel_gossip.probes.login import NO_LOGIN, login_key

REGISTRY = "registry.test"
CHECKED_TAG = ManifestRequest(REGISTRY, "app", TagName(REGISTRY, "app", "v1"))
BY_DIGEST = ManifestRequest(REGISTRY, "app", Digest.of(b""))


def request(method="GET", target="/", **headers):
    return Request(
        method, target, {"host": "127.0.0.1:21500", "accept": f"{MANIFEST}, */*", **headers}, 0, True
    )


@pytest.fixture
def logins():
    return Logins(lambda name: name.tag == "v1")


def log_in(logins, form, **headers):
    """Follow a challenge as containerd does, and return what the mirror makes of the repeated request."""
    challenge = logins.challenge(CHECKED_TAG, request(**headers))
    realm = request(target=challenge.headers["WWW-Authenticate"].split('"')[1])
    token = logins.issue_token(realm.query(), urlencode(form).encode() if form else None)
    return logins.take_token(request(authorization=f"Bearer {token}"))


@pytest.mark.parametrize(
    ("parsed", "sent", "is_challenged"),
    [
        (BY_DIGEST, request(), True),
        (BY_DIGEST, request("HEAD"), False),
        (BY_DIGEST, request(accept=f"{MANIFEST}, a/b, */*"), False),
        (ManifestRequest(REGISTRY, "other", Digest.of(b"")), request(), False),
        (BlobRequest(REGISTRY, "app", Digest.of(b"")), request(), False),
        (CHECKED_TAG, request(host='a",service="b'), False),
    ],
    ids=["download", "HEAD", "resolving GET", "other repository", "blob", "invalid host"],
)
def test_a_checked_tag_extends_the_challenge_only_to_manifest_downloads(logins, parsed, sent, is_challenged):
    assert logins.challenge(CHECKED_TAG, request("HEAD")).status == 401

    assert (logins.challenge(parsed, sent) is not None) == is_challenged


@pytest.mark.parametrize("headers", [{}, {"authorization": "Basic a"}])
def test_a_request_has_an_authorization_after_the_challenge_only_if_it_had_one_before(logins, headers):
    repeated, token = log_in(logins, {}, **headers)

    assert repeated.headers.keys() == request(**headers).headers.keys()
    assert logins.login_of(token) == NO_LOGIN
    assert logins.take_token(request(**headers)) == (request(**headers), None)


@pytest.mark.parametrize(
    ("fields", "has_secret"),
    [
        (("ada", "pä ss&", ""), True),
        (("", "", "refresh"), True),
        (("ada", "p" * MAX_SEALED_BYTES, ""), False),
    ],
)
def test_a_token_identifies_its_login_and_carries_a_secret_that_fits(logins, fields, has_secret):
    _, token = log_in(logins, dict(zip(("username", "password", "refresh_token"), fields, strict=True)))

    login = logins.login_of(token)

    assert login.key == login_key(REGISTRY, *map(str.encode, fields))
    assert login.secret == (PullLogin(*fields) if has_secret else None)


def test_a_token_that_this_process_has_not_issued_has_no_login(logins):
    _, foreign = log_in(Logins(lambda _: True), {"username": "ada"})
    _, own = log_in(logins, {"username": "ada"})

    assert [logins.login_of(one) for one in (foreign, own[:-2], "xyz", None)] == [None] * 4
