import json

import pytest

from fakes.endpoint_urls import API_ROOT, read_by_application
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import TagName
from spegel_gossip.oci.request import BlobRequest, ManifestRequest, origin_path

DIGEST = Digest.of(b"hello")
SHA512 = Digest("sha512", "ab" * 64)


def parse(path, ns=None):
    return read_by_application(path, ns)


def refusal(path, ns=None):
    response = parse(path, ns)
    return response.status, json.loads(response.body)["errors"][0]["code"]


@pytest.mark.parametrize(
    ("target", "path"),
    [
        ("http://127.0.0.1:21500/v2/", "/v2/"),
        ("HTTPS://[::1]/v2/a/manifests/b://c", "/v2/a/manifests/b://c"),
        ("http://host", "/"),
        ("/v2/", "/v2/"),
        ("*", "*"),
        ("ftp://host/v2/", "ftp://host/v2/"),
        ("", ""),
    ],
)
def test_an_absolute_url_is_reduced_to_its_path(target: str, path: str) -> None:
    assert origin_path(target) == path


def test_the_root_of_the_api() -> None:
    assert parse("/v2/") == API_ROOT


def test_a_manifest_by_tag() -> None:
    assert parse("/v2/library/nginx/manifests/1.27") == ManifestRequest(
        "docker.io", "library/nginx", TagName("docker.io", "library/nginx", "1.27")
    )


@pytest.mark.parametrize("digest", [DIGEST, SHA512])
def test_a_manifest_by_digest(digest: Digest) -> None:
    assert parse(f"/v2/library/nginx/manifests/{digest}") == ManifestRequest(
        "docker.io", "library/nginx", digest
    )


@pytest.mark.parametrize("digest", [DIGEST, SHA512])
def test_a_blob(digest: Digest) -> None:
    assert parse(f"/v2/a/b/c/blobs/{digest}", "ghcr.io") == BlobRequest("ghcr.io", "a/b/c", digest)


@pytest.mark.parametrize(
    "ns", ["docker.io", "registry-1.docker.io", "index.docker.io", "Docker.IO", "", None]
)
def test_docker_hub_is_one_registry_and_the_default(ns: str | None) -> None:
    assert parse("/v2/library/nginx/manifests/1", ns) == parse("/v2/library/nginx/manifests/1")


def test_ns_may_have_a_port() -> None:
    assert parse("/v2/x/manifests/y", "localhost:5000") == ManifestRequest(
        "localhost:5000", "x", TagName("localhost:5000", "x", "y")
    )
    assert parse("/v2/x/manifests/y", "[::1]:5000") == ManifestRequest(
        "[::1]:5000", "x", TagName("[::1]:5000", "x", "y")
    )


@pytest.mark.parametrize(
    "name", ["manifests", "blobs", "a/manifests/b", "a/blobs/b", "v2", "manifests/manifests"]
)
def test_a_repository_may_contain_api_keywords(name: str) -> None:
    assert parse(f"/v2/{name}/manifests/t") == ManifestRequest(
        "docker.io", name, TagName("docker.io", name, "t")
    )


@pytest.mark.parametrize(
    "path",
    [
        "",
        "/",
        "/v2",
        "//v2/",
        "/v2//",
        "/v1/",
        "/v2/library/nginx",
        "/v2/library/nginx/manifests",
        "/v2/library/nginx/manifests/",
        "/v2/library/nginx/manifests/a/b",
        "/v2/library/nginx/tags/list",
        "/v2/library/nginx/blobs/uploads/",
        f"/v2/library/nginx/referrers/{DIGEST}",
        "/v2/_catalog",
        "/v2/manifests/latest",
        f"/v2/blobs/{DIGEST}",
        f"/x/v2/library/nginx/blobs/{DIGEST}",
        "/v2/library/nginx/Manifests/latest",
    ],
)
def test_other_paths_are_unknown_endpoints(path: str) -> None:
    assert refusal(path) == (404, "UNSUPPORTED")


@pytest.mark.parametrize(
    "name",
    [
        "/nginx",
        "nginx/",
        "a//b",
        "..",
        "../etc",
        "a/../b",
        "./a",
        "Library/nginx",
        "a b",
        "a\nb",
        "a%2fb",
        "-a",
        "a-",
        "a..b",
        "a___b",
        "ünïcode",
        "\ufffd",
        "a" * 256,
    ],
)
def test_a_malformed_repository_is_rejected(name: str) -> None:
    for path in (
        f"/v2/{name}/manifests/latest",
        f"/v2/{name}/manifests/{DIGEST}",
        f"/v2/{name}/blobs/{DIGEST}",
    ):
        assert refusal(path) == (400, "NAME_INVALID")


@pytest.mark.parametrize("tag", [".hidden", "-x", "a" * 129, "a b", "täg", "a@b", "..", "a\n"])
def test_a_malformed_tag_is_rejected(tag: str) -> None:
    assert refusal(f"/v2/library/nginx/manifests/{tag}") == (404, "MANIFEST_UNKNOWN")


@pytest.mark.parametrize(
    "digest",
    [
        "sha256:",
        "sha256:" + "a" * 63,
        "sha256:" + "a" * 65,
        "sha256:" + "A" * 64,
        "sha256:" + "g" * 64,
        "sha384:" + "a" * 96,
        "sha512:" + "a" * 64,
        "md5:" + "a" * 32,
        "sha256:" + "a" * 64 + "\n",
        ":",
    ],
)
def test_a_malformed_digest_is_rejected(digest: str) -> None:
    for kind in ("manifests", "blobs"):
        assert refusal(f"/v2/library/nginx/{kind}/{digest}") == (400, "DIGEST_INVALID")


def test_a_blob_has_no_tags() -> None:
    assert refusal("/v2/library/nginx/blobs/latest") == (400, "DIGEST_INVALID")


@pytest.mark.parametrize(
    "ns", ["http://docker.io", "a/b", "..", "a b", "a:b", "-", "a" * 260, "ünïcode.io", "x\n", "@"]
)
def test_a_malformed_registry_is_rejected(ns: str) -> None:
    assert refusal("/v2/library/nginx/manifests/latest", ns) == (400, "NAME_INVALID")
