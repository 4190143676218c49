import pytest

from spegel_gossip.errors import ConfigError
from spegel_gossip.oci.outage_scope import format_scope, parse_scope, scopes_covering


@pytest.mark.parametrize(
    ("text", "scope"),
    [
        ("GHCR.io/", "ghcr.io"),
        ("https://ghcr.io:443/v2/", "ghcr.io"),
        ("registry/v2", "registry"),
        ("localhost:5000", "localhost:5000"),
        (" R.test:443/vendor/cache/ ", "r.test/vendor/cache"),
        ("[::1]:5000/app", "[::1]:5000/app"),
        ("r.test/vendor/v2", "r.test/vendor/v2"),
        ("r.test/v2/app", "r.test/v2/app"),
        ("https://r.test/v2/app", "r.test/app"),
        ("https://r.test/v2/v2", "r.test/v2"),
        ("http://registry/app", "registry/app"),
        ("docker://bitnami/redis", "docker.io/bitnami/redis"),
        ("index.docker.io/bitnami", "docker.io/bitnami"),
    ],
)
def test_a_scope_is_normalised_and_can_be_typed_again(text, scope):
    assert parse_scope(text) == parse_scope(format_scope(scope)) == scope


@pytest.mark.parametrize(
    "text",
    [
        "",
        "/app",
        "nginx:1.27",
        "r.test/app:v1",
        "r.test/app@sha256:" + "ab" * 32,
        "r.test/App",
        "r.test/team/*",
        "r.test//app",
        "https://ada:secret@r.test/app",
        "ada:secret@r.test/app",
    ],
)
def test_anything_else_is_refused(text):
    with pytest.raises(ConfigError, match="without a tag") as raised:
        parse_scope(text)

    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("scope", "name", "is_covered"),
    [
        ("r.test", "r.test:443/vendor/cache", True),
        ("r.test/vendor", "r.test/vendor/cache/amd64", True),
        ("r.test/vendor/cache", "r.test/vendor/cache", True),
        ("r.test/vendor/cache", "r.test/vendor/cache-pro", False),
        ("r.test/vendor/cache", "r.test/vendor", False),
        ("r.test/vendor/cache", "r.test", False),
        ("r.test/vendor/cache", "r.test:5000/vendor/cache", False),
        ("docker.io/nginx", "docker.io/library/nginx", True),
        ("docker.io/library/nginx", "docker.io/nginx/unit", False),
        ("r.test/nginx", "r.test/library/nginx", False),
    ],
)
def test_a_scope_covers_whole_path_components(scope, name, is_covered):
    assert (scope in scopes_covering(name)) == is_covered
