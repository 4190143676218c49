import pytest

from spegel_gossip.hosts.endpoints import registry_endpoints
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.swim.address import Address

MIRROR = Address("127.0.0.1", 5000)


def test_hosts_come_in_order_and_the_server_last(tmp_path):
    folder = tmp_path / "registry.test_5000_"
    folder.mkdir()
    (folder / "hosts.toml").write_text(
        'ca = "ca.pem"\n[host."http://localhost:5000"]\n'
        '[host."user:secret@cache.test/v2/proxy/"]\noverride_path = true\nskip_verify = true\n'
        '[host."http://blobs.test/cache"]\ncapabilities = ["pull"]\n'
    )

    assert registry_endpoints([tmp_path / "missing", tmp_path], MIRROR, "registry.test:5000") == [
        RegistryEndpoint("https://cache.test/v2/proxy", skip_verify=True),
        RegistryEndpoint("http://blobs.test/cache/v2", can_resolve_tags=False),
        RegistryEndpoint("https://registry.test:5000/v2", ca_files=(str(folder / "ca.pem"),)),
    ]


@pytest.mark.parametrize(
    ("client", "expected"),
    [
        ('"both.pem"', [("both.pem", "")]),
        (
            '["a.pem", ["b.cert", "b.key"], ["c.pem", ""]]',
            [("a.pem", ""), ("b.cert", "b.key"), ("c.pem", "")],
        ),
        (None, [("client.cert", "client.key")]),
    ],
)
def test_client_certificates_are_found_as_containerd_finds_them(tmp_path, client, expected):
    folder = tmp_path / "registry.test"
    folder.mkdir()
    (folder / "client.cert").touch()
    if client:
        (folder / "hosts.toml").write_text(f"client = {client}")

    (endpoint,) = registry_endpoints([tmp_path], MIRROR, "registry.test")

    assert endpoint.client_files == tuple((str(folder / a), b and str(folder / b)) for a, b in expected)


@pytest.mark.parametrize("content", ["", "not toml", "host = 1", "server = 1", '[host."http://x:port"]'])
@pytest.mark.parametrize("url", ["https://registry.test/v2", "http://localhost:32000/v2"])
def test_without_a_usable_file_the_registry_is_contacted_by_its_name(tmp_path, content, url):
    (tmp_path / "_default").mkdir()
    (tmp_path / "_default" / "hosts.toml").write_text(content)

    assert registry_endpoints([tmp_path], MIRROR, url.split("/")[2]) == [RegistryEndpoint(url)]
