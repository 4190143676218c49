"""Which hosts.toml files leave a registry out of renewals. tests/simulation has whole pulls."""

from types import SimpleNamespace

import pytest

from spegel_gossip.interfaces.routing import RoutingError
from spegel_gossip.node.renewing import make_renewals
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import NO_RESULT
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

MIRROR = '[host."http://127.0.0.1:29500"]\n'
CACHE = '[host."https://cache.test"]\n'


@pytest.mark.parametrize(
    ("folder", "text", "ns", "is_counted"),
    [
        ("docker.io", MIRROR, "docker.io", False),
        ("docker.io", f'server = "https://cache.test"\n{MIRROR}', "docker.io", True),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["pull"]', "docker.io", True),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["push"]', "docker.io", False),
        ("docker.io", MIRROR + CACHE, "registry-1.docker.io", False),
        ("_default", MIRROR + CACHE, "registry-1.docker.io", True),
        ("hub.test", f'server = "https://Registry-1.Docker.io.:443"\n{MIRROR}', "hub.test", False),
        ("hub.test", f'{MIRROR}[host."https://registry-1.docker.io"]', "hub.test", False),
    ],
)
async def test_the_schedule_counts_a_download_by_its_host(tmp_path, folder, text, ns, is_counted):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "hosts.toml").write_text(text)
    path = PullPath(
        hosts_dirs=[tmp_path], mirror=Address("127.0.0.1", 29500), containerd_address=tmp_path / "none"
    )
    resolver = SimpleNamespace(upstreams=SimpleNamespace(latest_result=lambda _registry: NO_RESULT))
    counted, digest = [], Digest.of(b"manifest")
    renewals = make_renewals(SimpleNamespace(began=counted.append), resolver, path.prober.endpoints_of)

    async def miss():
        raise RoutingError("no node has it")

    with pytest.raises(RoutingError):
        await renewals.serve_or_renew(Reference.parse(f"{ns}/team/app@{digest}"), digest, miss, ns=ns)

    assert len(counted) == is_counted
