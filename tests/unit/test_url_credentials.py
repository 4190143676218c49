"""Messages that quote a URL omit its credentials."""

import pytest

from spegel_gossip.client.endpoint import _mirror_url, endpoint_of_url
from spegel_gossip.config.values import parse_default_registry
from spegel_gossip.errors import SpegelGossipError
from spegel_gossip.oci.reference import Reference
from spegel_gossip.pullpath.hosts.checks import check_mirror_is_first
from spegel_gossip.pullpath.hosts.values import RegistryUrl
from spegel_gossip.swim.address import Address

pytestmark = pytest.mark.parametrize(
    "login", ["me:secret", "secret", "me:secret@secret", "me:secret/#' secret", "me:" + "secret" * 60]
)


@pytest.mark.parametrize(
    ("parse", "url"),
    [
        (RegistryUrl.parse, "https://{}@cache.lan"),
        (RegistryUrl.parse, "{}@cache.lan"),
        (RegistryUrl.parse, "ftp://{}@cache.lan"),
        (RegistryUrl.parse, "https://{}@cache.lan["),
        (parse_default_registry, "{}@cache.lan"),
        (_mirror_url, "http://{}@cache.lan"),
        (endpoint_of_url, "ftp://{}@cache.lan"),
        (Reference.parse, "{}@cache.lan/app:v1"),
        (Reference.parse, "https://{}@cache.lan/app@sha256:" + "0" * 64),
    ],
)
def test_a_rejected_url_is_redacted(parse, url, login):
    with pytest.raises(SpegelGossipError) as raised:
        parse(url.format(login))

    assert "secret" not in str(raised.value)
    assert "***@cache.lan" in str(raised.value)


@pytest.mark.parametrize("tables", [1, 2], ids=["listed first", "declared twice"])
def test_doctor_redacts_a_host_in_hosts_toml(tmp_path, tables, login):
    (tmp_path / "r.lan").mkdir()
    (tmp_path / "r.lan" / "hosts.toml").write_text(f'[host."https://{login}@cache.lan"]\n' * tables)

    finding = str(check_mirror_is_first([tmp_path], Address("127.0.0.1", 21500)))

    assert "secret" not in finding
    assert "https://***@cache.lan" in finding
