"""Which hosts.toml files leave a registry out of manifest_downloads. tests/simulation has whole pulls."""

import pytest

from spegel_gossip.node.manifest_downloads import gets_renewals
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.all_hosts import combine_hosts
from spegel_gossip.probes.results import NO_RESULT, Contact, ProbeOutcome, ProbeResult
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
    ("at_cache", "at_hub", "contact", "is_renewed"),
    [
        (ProbeOutcome.FAILED, ProbeOutcome.DENIED, Contact.RESPONDED, False),
        (ProbeOutcome.NOT_FOUND, ProbeOutcome.THROTTLED, Contact.RESPONDED, False),
        (ProbeOutcome.DENIED, ProbeOutcome.FOUND, Contact.COMPLETED, True),
        (ProbeOutcome.UNREACHABLE, ProbeOutcome.FAILED, Contact.NONE, True),
        (ProbeOutcome.NOT_FOUND, ProbeOutcome.DENIED, Contact.CONNECTED, True),
    ],
    ids=["dead cache", "empty cache", "private cache", "both fail", "a firewall's 403"],
)
def test_a_cache_is_passed_over_only_if_docker_hub_responds_instead(at_cache, at_hub, contact, is_renewed):
    cache = RegistryEndpoint("https://cache.test/v2", is_cache=True)
    hub = RegistryEndpoint("https://registry-1.docker.io/v2")
    results = [ProbeResult(at_cache, "", endpoint=cache), ProbeResult(at_hub, "", contact, hub)]

    assert gets_renewals([cache, hub], combine_hosts(results, has_cache=True)) == is_renewed
