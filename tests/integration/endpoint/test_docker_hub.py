"""Which manifest downloads would reach Docker Hub. tests/simulation has whole pulls."""

from dataclasses import replace

import pytest
import trio

from fakes.lone_resolver import ROOT
from spegel_gossip.endpoint.docker_hub import DockerHub
from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.results import NO_RESULT, PROBE_PATIENCE, Contact, ProbeOutcome, ProbeResult
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.swim.address import Address

MIRROR = '[host."http://127.0.0.1:29500"]\n'
CACHE = '[host."https://cache.test"]\n'
MANIFEST = Reference("docker.io", "team/app", None, ROOT)

AT_CACHE = RegistryEndpoint("https://cache.test/v2", is_cache=True)
AT_HUB = RegistryEndpoint("https://registry-1.docker.io/v2")

FOUND = ProbeResult(ProbeOutcome.FOUND, "", Contact.COMPLETED)
DENIED = ProbeResult(ProbeOutcome.DENIED, "", Contact.RESPONDED)
NOT_FOUND = ProbeResult(ProbeOutcome.NOT_FOUND, "", Contact.COMPLETED)
THROTTLED = ProbeResult(ProbeOutcome.THROTTLED, "", Contact.CONNECTED)
FAILED = ProbeResult(ProbeOutcome.FAILED, "")
FIREWALL = ProbeResult(ProbeOutcome.DENIED, "", Contact.CONNECTED)
REDIRECTED = replace(FOUND, is_from_docker_hub=True)


class Hosts:
    """Each host responds with its result, after that result's `seconds`."""

    def __init__(self, results, latest=NO_RESULT):
        self.results, self.latest, self.asked = results, latest, []
        self.docker_hub = DockerHub(self, self._endpoints_of)

    async def _endpoints_of(self, _registry):
        return [*self.results]

    def latest_result(self, _registry):
        return self.latest

    async def send(self, _name, _kind, *, repeats):
        self.asked.append(repeats.endpoint)
        await trio.sleep(self.results[repeats.endpoint].seconds)
        return self.results[repeats.endpoint]

    async def reach_docker_hub(self, *, may_probe=True):
        return await self.docker_hub.would_respond(MANIFEST, ns="docker.io", may_probe=may_probe)


@pytest.mark.parametrize(
    ("folder", "text", "ns", "is_counted"),
    [
        ("docker.io", MIRROR, "docker.io", True),
        ("docker.io", f'server = "https://cache.test"\n{MIRROR}', "docker.io", False),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["pull"]', "docker.io", False),
        ("docker.io", f'{MIRROR}{CACHE}capabilities = ["push"]', "docker.io", True),
        ("docker.io", MIRROR + CACHE, "registry-1.docker.io", True),
        ("own.test", f"unreadable = {'[' * 200}{']' * 200}\n{MIRROR}", "own.test", False),
        ("_default", MIRROR + CACHE, "registry-1.docker.io", False),
        ("hub.test", f'server = "https://Registry-1.Docker.io.:443"\n{MIRROR}', "hub.test", True),
        ("hub.test", f'{MIRROR}[host."https://registry-1.docker.io"]', "hub.test", True),
    ],
)
async def test_the_host_decides_and_not_the_name(tmp_path, folder, text, ns, is_counted):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "hosts.toml").write_text(text)
    path = PullPath(
        hosts_dirs=[tmp_path], mirror=Address("127.0.0.1", 29500), containerd_address=tmp_path / "none"
    )
    docker_hub = DockerHub(Hosts({AT_CACHE: FOUND}), path.prober.known_endpoints_of)

    assert await docker_hub.would_respond(MANIFEST, ns=ns, may_probe=False) == is_counted


CACHES = {
    "has the image": (FOUND, DENIED, False),
    "has the image, but is slow": (replace(FOUND, seconds=5), DENIED, False),
    "demands a login": (DENIED, DENIED, False),
    "has a CA that probes lack": (NO_RESULT, DENIED, False),
    "lacks the image": (NOT_FOUND, DENIED, True),
    "lacks the image, at the limit": (NOT_FOUND, THROTTLED, True),
    "is dead": (FAILED, DENIED, True),
    "is silent": (replace(FAILED, seconds=PROBE_PATIENCE), DENIED, True),
    "redirects": (REDIRECTED, DENIED, True),
    "fails, and so does Docker Hub": (FAILED, FAILED, False),
    "lacks the image, behind a firewall": (NOT_FOUND, FIREWALL, False),
}


@pytest.mark.parametrize(("at_cache", "at_hub", "is_counted"), CACHES.values(), ids=CACHES)
async def test_a_cache_is_passed_over_only_if_docker_hub_responds_instead(
    autojump_clock, at_cache, at_hub, is_counted
):
    assert await Hosts({AT_CACHE: at_cache, AT_HUB: at_hub}).reach_docker_hub() == is_counted


async def test_each_pull_costs_a_cache_one_probe():
    hosts = Hosts({AT_CACHE: FOUND, AT_HUB: DENIED})
    assert [await hosts.reach_docker_hub(), await hosts.reach_docker_hub()] == [False, False]
    assert hosts.asked == [AT_CACHE]

    hosts.results[AT_CACHE] = NOT_FOUND
    hosts.docker_hub.pull_began(MANIFEST)
    assert await hosts.reach_docker_hub()


@pytest.mark.parametrize(
    ("check", "head", "is_counted", "probes"),
    [(REDIRECTED, REDIRECTED, True, 1), (REDIRECTED, FOUND, False, 1), (DENIED, REDIRECTED, False, 0)],
)
async def test_another_host_is_probed_once_it_has_redirected_to_docker_hub(check, head, is_counted, probes):
    hosts = Hosts({RegistryEndpoint("https://images.test/v2"): head}, latest=check)

    assert (await hosts.reach_docker_hub(), len(hosts.asked)) == (is_counted, probes)
