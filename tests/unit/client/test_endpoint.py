import pytest

from spegel_gossip.client.endpoint import Endpoint, endpoint_of_url, endpoints_of, is_loopback
from spegel_gossip.client.errors import RegistryProtocolError
from spegel_gossip.errors import ConfigError


@pytest.mark.parametrize(
    ("registry", "plain_http", "url"),
    [
        ("docker.io", False, "https://registry-1.docker.io"),
        ("ghcr.io", False, "https://ghcr.io"),
        ("registry.lab:5000", True, "http://registry.lab:5000"),
        ("localhost:5000", False, "http://localhost:5000"),
        ("127.0.0.1:5000", False, "http://127.0.0.1:5000"),
        ("[::1]:5000", False, "http://[::1]:5000"),
        ("10.0.0.1:5000", False, "https://10.0.0.1:5000"),
    ],
)
def test_a_registry_name_maps_to_its_url(registry: str, plain_http: bool, url: str) -> None:
    assert endpoints_of(registry, plain_http=plain_http) == (Endpoint(url, registry),)


def test_mirrors_come_first_in_order_and_use_only_their_own_credentials() -> None:
    endpoints = endpoints_of("docker.io", mirrors=["http://127.0.0.1:21500/", "https://cache.example/hub"])

    assert [endpoint.url for endpoint in endpoints] == [
        "http://127.0.0.1:21500",
        "https://cache.example/hub",
        "https://registry-1.docker.io",
    ]
    assert [endpoint.credentials_name for endpoint in endpoints] == [
        "127.0.0.1:21500",
        "cache.example",
        "docker.io",
    ]


@pytest.mark.parametrize(
    ("mirror", "roots"),
    [
        ("http://a.example", [("http://a.example/v2/", "")]),
        (
            "https://harbor.example/proxy/hub/",
            [
                ("https://harbor.example/v2/proxy/hub/", "proxy/hub/"),
                ("https://harbor.example/proxy/hub/v2/", ""),
            ],
        ),
        ("https://harbor.example/v2/hub", [("https://harbor.example/v2/hub/", "hub/")]),
        ("http://nexus.example/repository/hub/v2", [("http://nexus.example/repository/hub/v2/", "")]),
        ("http://a.example/v2", [("http://a.example/v2/", "")]),
    ],
)
def test_the_path_of_a_mirror_may_be_within_the_api_or_before_it(
    mirror: str, roots: list[tuple[str, str]]
) -> None:
    endpoint, _ = endpoints_of("docker.io", mirrors=[mirror])

    assert [(root.url, root.prefix) for root in endpoint.roots] == roots


@pytest.mark.parametrize(
    "text",
    ["127.0.0.1:21500", "ftp://x", "http://", "http://a/?b=c", "http://u:p@a", "http://[", "http://a:70636"],
)
def test_an_invalid_mirror_url_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="--mirror"):
        endpoints_of("docker.io", mirrors=[text])


@pytest.mark.parametrize("url", ["ftp://a.example/x", "https:///x", "http://["])
def test_an_invalid_server_url_is_rejected(url: str) -> None:
    with pytest.raises(RegistryProtocolError, match="invalid URL"):
        endpoint_of_url(url)


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("localhost", True),
        ("a.localhost:1", True),
        ("127.8.8.8", True),
        ("localhost.example", False),
        ("1.2.3.4:5", False),
    ],
)
def test_loopback_is_distinguished_from_similar_names(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected
