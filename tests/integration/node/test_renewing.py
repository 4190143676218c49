"""Which hosts.toml files leave a registry out of renewals. tests/simulation has whole pulls."""

import pytest

from spegel_gossip.node.renewing import gets_renewals
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.results import NO_RESULT, ProbeOutcome, ProbeResult
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

MIRROR = '[host."http://127.0.0.1:29500"]\n'
CACHE = '[host."https://cache.test"]\n'


@pytest.mark.parametrize(
    ("folder", "text", "ns", "is_renewed"),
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
async def test_the_host_decides_and_not_the_name(tmp_path, folder, text, ns, is_renewed):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "hosts.toml").write_text(text)
    path = PullPath(
        hosts_dirs=[tmp_path], mirror=Address("127.0.0.1", 29500), containerd_address=tmp_path / "none"
    )

    assert gets_renewals(await path.prober.endpoints_of(ns), NO_RESULT) == is_renewed


@pytest.mark.parametrize(
    ("outcome", "is_renewed"), [(ProbeOutcome.DENIED, False), (ProbeOutcome.FAILED, True)]
)
def test_a_cache_is_passed_over_only_if_docker_hub_has_responded(outcome, is_renewed):
    cache = RegistryEndpoint("https://cache.test/v2", is_cache=True)
    hub = RegistryEndpoint("https://registry-1.docker.io/v2")

    assert gets_renewals([cache, hub], ProbeResult(outcome, "", endpoint=hub)) == is_renewed
